"""Three hospitals learn which patients will be readmitted, and each keeps its table."""

from rolecall.architectures import fedavg
from rolecall.learn import LogisticRegression, SiteTable

patients = SiteTable(
    "patients",  # a hospital says which file that is: rolecall node --data patients=PATH
    label="readmitted",
    numeric=["age", "platelets", "troponin"],
    categorical=["ward", "smoking"],
    path="data/$node.csv",  # for trials on one machine
)
app = fedavg.app(
    LogisticRegression,
    patients,
    clients=["north", "south", "east"],
    test=patients.with_source("holdout", path="data/test.csv"),
    rounds=20,
)
