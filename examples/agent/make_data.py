"""Writes train.csv, dev.csv and test.csv beside this file. They share no person and no city."""

import csv
import random
from pathlib import Path

ROWS = {"train": 96, "dev": 24, "test": 50}
NAMES = (
    "Aaron Alice Amy Anna Ben Bill Carl Clara David Diana Emma Eric Frank Fred Grace Greg Helen "
    "Henry Ian Jack Jane Julia Kate Kevin Laura Leo Maria Mark Nancy Noah Oliver Oscar Paul Peter "
    "Rachel Ruth Sam Sarah Simon Susan Ted Tim Victor Walter Zoe"
)
CITIES = (
    "Amsterdam Athens Atlanta Austin Baltimore Barcelona Beijing Berlin Boston Bristol Brussels "
    "Cairo Chicago Cleveland Copenhagen Dallas Delhi Denver Detroit Dublin Edinburgh Florence "
    "Geneva Glasgow Hamburg Houston Istanbul Lima Lisbon Liverpool London Madrid Manchester "
    "Melbourne Miami Milan Montreal Moscow Mumbai Munich Naples Oslo Ottawa Oxford Paris Phoenix "
    "Portland Prague Rome Seattle Seoul Shanghai Stockholm Sydney Tokyo Toronto Vancouver Venice "
    "Vienna Warsaw"
)


def main() -> None:
    for part, (split, count) in enumerate(ROWS.items()):
        rng = random.Random(split)
        names, cities = (words.split()[part :: len(ROWS)] for words in (NAMES, CITIES))
        with Path(__file__).with_name(f"{split}.csv").open("w") as file:
            write = csv.writer(file, lineterminator="\n").writerow
            write(["prompt", "name", "route", "answer"])
            for _ in range(count):
                name, words = rng.choice(names), rng.sample(["from", "to", "via"], 3)
                stops = dict(zip(words, rng.sample(cities, 3), strict=True))
                route = " ".join(f"{word} {city}" for word, city in stops.items())
                write([f"Where is {name}'s parcel from?", name, route, stops["from"]])


if __name__ == "__main__":
    main()
