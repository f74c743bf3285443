"""Views of datasets that are read item by item."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from rolecall.core.errors import CallerError
from rolecall.learn import label_histogram, mapped, sample

torch = pytest.importorskip("torch")

PAIRS = torch.utils.data.TensorDataset(torch.ones(4, 2), torch.tensor([0, 1, 1, 1]))


def test_a_thread_that_reads_items_does_not_hold_up_the_labels_of_another_dataset():
    is_reading, may_finish = threading.Event(), threading.Event()

    class Slow(torch.utils.data.Dataset):
        def __len__(self):
            return 1

        def __getitem__(self, index):
            is_reading.set()
            may_finish.wait()
            return torch.ones(2), 0

    with ThreadPoolExecutor(2) as pool:
        try:
            slow = pool.submit(label_histogram, Slow())
            assert is_reading.wait(30)
            assert pool.submit(label_histogram, PAIRS).result(30).tolist() == [1, 3]
        finally:
            may_finish.set()
    assert slow.result().tolist() == [1]


def test_a_sample_of_no_items_is_empty_as_for_arrays():
    found = sample(PAIRS, 0)
    assert (found.x.shape, found.y.shape) == ((0, 2), (0,))


@pytest.mark.parametrize("view", [mapped, label_histogram, lambda data: sample(data, 0)])
def test_items_that_must_be_read_are_refused_if_there_are_none(view):
    class Empty(torch.utils.data.Dataset):
        def __len__(self):
            return 0

    with pytest.raises(CallerError, match="'Empty' has no samples"):
        view(Empty())
