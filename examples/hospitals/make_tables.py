"""Write tables of invented patients to `data/`: one for each hospital, one for testing, and a few new patients.

The hospitals have unlike patients and wards, order their columns differently, and leave gaps.
"""

import csv
from pathlib import Path

import numpy as np

WARD_RISKS = {"cardiology": 0.9, "oncology": 1.4, "surgery": -0.6, "general medicine": -0.2}
SMOKING_RISKS = {"never": -0.5, "former": 0.2, "current": 1.0}
HOSPITALS = {  # patients, their mean age, the wards, and how a gap is written
    "north": (900, 68, ["cardiology", "surgery", "general medicine"], ""),
    "south": (600, 52, ["oncology", "surgery", "general medicine"], "NA"),
    "east": (750, 60, ["cardiology", "oncology", "general medicine"], ""),
}
rng = np.random.default_rng(0)


def invent_patient(hospital: str) -> dict[str, str]:
    """Return one row of a hospital's table."""
    _, mean_age, wards, gap = HOSPITALS[hospital]
    age, platelets, troponin = rng.normal(mean_age, 11), rng.normal(250_000, 60_000), rng.gamma(4, 0.005)
    ward, smoking = str(rng.choice(wards)), str(rng.choice(list(SMOKING_RISKS)))
    risk = (age - 65) / 10 - (platelets - 250_000) / 60_000 + (troponin - 0.02) / 0.008
    risk += WARD_RISKS[ward] + SMOKING_RISKS[smoking]
    measured = {"platelets": f"{platelets:.0f}", "troponin": f"{troponin:.4f}", "smoking": smoking}
    return {
        "patient": f"{hospital}-{rng.integers(10**8):08d}",
        "age": f"{age:.0f}",
        "ward": ward,
        **{name: gap if rng.random() < 0.08 else value for name, value in measured.items()},
        "readmitted": "yes" if risk + rng.logistic(scale=0.7) > 0 else "no",
    }


def write_table(name: str, rows: list[dict[str, str]], without: str = "") -> None:
    """Write rows with their columns in a random order."""
    columns = [str(column) for column in rng.permutation(list(rows[0])) if column != without]
    with Path("data", f"{name}.csv").open("w", newline="") as file:
        writer = csv.DictWriter(file, columns, extrasaction="ignore")
        writer.writeheader()
        writer.writerows(rows)


if __name__ == "__main__":
    Path("data").mkdir(exist_ok=True)
    for hospital, (patients, *_) in HOSPITALS.items():
        write_table(hospital, [invent_patient(hospital) for _ in range(patients)])
    write_table("test", [invent_patient(hospital) for hospital in HOSPITALS for _ in range(500)])
    write_table("new", [invent_patient(hospital) for hospital in HOSPITALS], without="readmitted")
