"""Print a prediction for each row of a table: `python predict.py RUN_DIRECTORY TABLE`."""

import sys
from pathlib import Path

import rolecall as rc
from rolecall.learn import LogisticRegression, Preprocessing

if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    run, table = map(Path, sys.argv[1:])
    preprocessing = Preprocessing.load(run)
    model = LogisticRegression(inputs=preprocessing.inputs, classes=len(preprocessing.classes))
    scores = model.predict(rc.Tensors.load(run / "model.safetensors"), preprocessing.transform(table))
    for index in scores.argmax(1):
        print(preprocessing.classes[int(index)])
