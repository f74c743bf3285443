"""LEAF and MovieLens, on small generated files in their formats."""

from __future__ import annotations

import json

import numpy as np
import pytest
from PIL import Image

import rolecall as rc
from rolecall.architectures import dpsgd, fedavg
from rolecall.errors import CallerError, ConfigError, DataError
from rolecall.learn import (
    CelebaCNN,
    FemnistCNN,
    MatrixFactorization,
    RedditLSTM,
    ShakespeareLSTM,
    as_float,
    read_leaf,
    read_movielens,
    shard,
)

PAD = "<PAD>"


def write(path, users, /, **changed):
    content = {"users": list(users), "num_samples": [len(user["y"]) for user in users.values()], "user_data": users}
    path.parent.mkdir(exist_ok=True)
    path.write_text(json.dumps(content | changed))
    return path


def femnist_user(seed, count=4):
    rng = np.random.default_rng(seed)
    return {"x": (rng.integers(0, 256, (count, 784)) / 255).tolist(), "y": rng.integers(0, 62, count).tolist()}


def trains(model, train, test, lr=0.1):
    """Return whether two clients with whole users lower the loss on their own samples."""
    app = fedavg.app(model, train, test=train, partition="users", clients=2, rounds=2, lr=lr, seed=0)
    (_, first), (_, second) = rc.run_sync(app, engine="sim").curve("loss")
    return second < first and model.evaluate(model.parameters(), test).samples == len(test)


def test_femnist_keeps_pixels_labels_and_whole_users(tmp_path):
    users = {f"f{number}": femnist_user(number, 2 + number) for number in range(4)}
    write(tmp_path / "train" / "b.json", {name: users[name] for name in ("f1", "f2", "f3")})
    write(tmp_path / "train" / "a.json", {"f0": users["f0"]}, num_samples=2)  # as a file of one user has it
    write(tmp_path / "test" / "a.json", {"f2": femnist_user(9)}, hierarchies=[])
    train, test = read_leaf("femnist", tmp_path / "train", tmp_path / "test")
    assert (train.x.dtype, train.x.shape, train.classes) == (np.uint8, (14, 1, 28, 28), 62)
    expected = np.concatenate([user["x"] for user in users.values()])
    np.testing.assert_allclose(as_float(train.x).reshape(14, -1), expected, atol=1e-7)
    assert train.y.tolist() == [label for user in users.values() for label in user["y"]]
    assert set(test.users) == {2}
    first, second = (set(shard(train, "users", index, 2).users) for index in range(2))
    assert not first & second and first | second == {0, 1, 2, 3}
    model = FemnistCNN(seed=0)
    assert model.parameters().size == 1_690_046
    assert trains(model, train, test, lr=0.01)


def test_femnist_pixels_that_are_no_bytes_stay_floats(tmp_path):
    path = write(tmp_path / "a.json", {"a": femnist_user(0, 1), "b": {"x": [[0.123] * 784], "y": [1]}})
    train, _ = read_leaf("femnist", path, path)
    np.testing.assert_allclose(train.x.reshape(2, -1), [femnist_user(0, 1)["x"][0], [0.123] * 784], atol=1e-7)


def test_celeba_reads_jpeg_and_png(tmp_path):
    for name, colour in {"1.jpg": (250, 0, 0), "2.png": (0, 0, 200), "3.png": (9, 9, 9)}.items():
        Image.new("RGB", (178, 218), colour).save(tmp_path / name)
    users = {"1": {"x": ["1.jpg", "2.jpg"], "y": [1, 0]}, "2": {"x": ["3.jpg"], "y": [0]}}
    path = write(tmp_path / "a.json", users)
    train, test = read_leaf("celeba", path, path, images=tmp_path)
    assert train.x.shape == (3, 3, 84, 84)
    np.testing.assert_allclose(train.x[:, :, 40, 40], [[250, 0, 0], [0, 0, 200], [9, 9, 9]], atol=3)
    assert trains(CelebaCNN(seed=0), train, test, lr=0.01)
    for name, problem in ("4.jpg", "4.jpg.*images="), ("../1.jpg", "not the name of a file"):
        with pytest.raises(DataError, match=problem):
            read_leaf("celeba", write(path, {"1": {"x": [name], "y": [1]}}), path, images=tmp_path)


def test_shakespeare_numbers_characters(tmp_path):
    users = {"KING": {"x": [" A~\né" * 16], "y": ["a"]}, "FOOL": {"x": ["ab" * 40], "y": ["a"]}}
    path = write(tmp_path / "a.json", users)
    train, test = read_leaf("shakespeare", path, path)
    assert (train.x[0, :5].tolist(), train.y.tolist(), train.classes) == ([1, 34, 95, 96, 0], [66, 66], 97)
    assert trains(ShakespeareLSTM(seed=0), train, test)


def test_reddit_counts_its_vocabulary_from_the_training_files(tmp_path):
    def user(*words):
        rows = [[*words, PAD], [PAD] * (len(words) + 1)]
        return {"x": [rows], "y": [{"target_tokens": [[*words[1:], PAD, PAD], rows[1]], "count_tokens": [2, 0]}]}

    first = write(tmp_path / "a.json", {"u": user("b", "a", "a"), "v": user("rare", "a", "b")})
    second = write(tmp_path / "b.json", {"u": user("new", "new", "new")})
    train, test = read_leaf("reddit", first, second, words=4)
    assert (train.x.tolist(), train.y.tolist()) == ([[3, 2, 2, 0], [1, 2, 3, 0]], [2, 3])
    assert (test.x.tolist(), test.y.tolist()) == ([[1, 1, 1, 0]], [1])
    assert trains(RedditLSTM(4, seed=0), train, test)


@pytest.mark.parametrize(
    ("users", "changed", "problem"),
    [
        ({"a": {"x": [[0.0] * 783], "y": [1]}}, {}, "user 'a': sample 1 has the length 783, expected 784"),
        ({"a": {"x": [[0.0] * 784], "y": [1, 2]}}, {}, "1 samples have 2 labels"),
        ({"a": {"x": [[0.0] * 784], "y": [62]}}, {}, "label outside 0 to 61"),
        ({"a": {"x": [[255] * 784], "y": [1]}}, {}, "pixels range from 255 to 255"),
        ({"a": {"x": ["text"], "y": ["t"]}}, {}, "Check that the file is of this dataset"),
        ({"a": femnist_user(0)}, {"users": ["a", "b"]}, "user 'b' is in only one"),
        ({"a": femnist_user(0)}, {"users": ["a", "a"]}, "user 'a' is also in"),
        ({"a": femnist_user(0)}, {"user_data": []}, "it is not a LEAF file"),
        ({"a": {"x": [], "y": []}}, {}, "holds no samples"),
    ],
)
def test_a_faulty_leaf_file_is_named(tmp_path, users, changed, problem):
    path = write(tmp_path / "faulty.json", users, **changed)
    with pytest.raises(DataError, match=rf"faulty\.json: .*{problem}"):
        read_leaf("femnist", path, path)


def test_missing_files_and_wrong_arguments(tmp_path):
    with pytest.raises(DataError, match=r"no \.json file"):
        read_leaf("femnist", tmp_path, tmp_path)
    with pytest.raises(DataError, match="cannot be read"):
        read_leaf("femnist", tmp_path / "gone", tmp_path)
    for name, options in ("femist", {}), ("celeba", {}), ("femnist", {"words": 5}), ("reddit", {"images": "."}):
        with pytest.raises(ConfigError):
            read_leaf(name, tmp_path, tmp_path, **options)


def write_ratings(path, rows):
    path.write_text("userId,movieId,rating,timestamp\n" + "".join(f"{u},{m},{r},964982703\n" for u, m, r in rows))
    return path


RATINGS = [(user * 7 + 1, movie * 3 + 10, 1 + user % 2 + movie % 3) for user in range(6) for movie in range(10)]


def test_movielens_splits_each_user_whatever_the_order_of_rows(tmp_path):
    write_ratings(tmp_path / "ratings.csv", RATINGS)
    train, test = read_movielens(tmp_path)
    assert np.bincount(train.users).tolist() == [7] * 6 and np.bincount(test.users).tolist() == [3] * 6
    found = sorted(
        (*pair, rating) for part in (train, test) for pair, rating in zip(part.x.tolist(), part.y, strict=True)
    )
    assert found == [((user - 1) // 7, (movie - 10) // 3, rating) for user, movie, rating in RATINGS]
    _, again = read_movielens(write_ratings(tmp_path / "reversed.csv", RATINGS[::-1]))
    assert np.array_equal(again.x, test.x)
    assert not np.array_equal(read_movielens(tmp_path, seed=1)[1].x, test.x)


def test_matrix_factorization_learns_and_reports_its_own_metrics(tmp_path):
    train, test = read_movielens(write_ratings(tmp_path / "ratings.csv", RATINGS))
    options = {"partition": "users", "nodes": 2, "topology": "line", "rounds": 20, "local_steps": 10, "lr": 0.1}
    app = dpsgd.app(MatrixFactorization(6, 10, seed=0), train, test=test, seed=0, **options)
    history = rc.run_sync(app, engine="sim")
    model = history.models["node1/worker"]
    predicted = (model["users.weight"][test.x[:, 0]] * model["movies.weight"][test.x[:, 1]]).sum(axis=1)
    rmse = np.sqrt(np.mean((predicted - test.y) ** 2))
    assert history.last("rmse", role="node1/worker") == pytest.approx(rmse, rel=1e-5) and rmse < 1
    hits = np.mean(np.round(np.clip(predicted, 0.5, 5) * 2) / 2 == test.y)
    assert history.last("accuracy", role="node1/worker") == pytest.approx(hits)
    with pytest.raises(CallerError, match=r"has 5 movies.*Set movies="):
        MatrixFactorization(6, 5).check(train)


@pytest.mark.parametrize(("row", "problem"), [((1, 2, 11), "'rating': found '11'"), ((1, "x", 3), "'movieId'")])
def test_a_faulty_rating_is_named_by_its_line(tmp_path, row, problem):
    with pytest.raises(DataError, match=f"line 3, column {problem}"):
        read_movielens(write_ratings(tmp_path / "ratings.csv", [RATINGS[0], row]))
