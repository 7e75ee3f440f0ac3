"""Generates the data of smollm2_135m.toml:

python examples/make_destinations.py > torchtitan_rl_ft/configs/destinations/data.jsonl
"""

import itertools
import json
import random

ROWS = 500
NAMES = "Anna Ben Clara David Elena Felix Grace Hugo Iris Jonas Karen Leo Maria Noah Olga Peter"
CITIES = (
    "Athens Berlin Boston Cairo Chicago Delhi Denver Dublin Geneva Houston Lima Lisbon London "
    "Madrid Miami Milan Moscow Munich Oslo Paris Prague Rome Seattle Seoul Sydney Tokyo Toronto "
    "Venice Vienna Warsaw"
)
SENTENCES = (
    "{name} flew from {origin} to {destination}.",
    "{name} moved to {destination} from {origin}.",
    "{name} left {origin} and went to {destination}.",
    "{name} arrived in {destination} on a flight from {origin}.",
)


def main() -> None:
    rng = random.Random(0)
    trips = list(itertools.permutations(CITIES.split(), 2))
    for origin, destination in rng.sample(trips, ROWS):
        name = rng.choice(NAMES.split())
        sentence = rng.choice(SENTENCES).format(name=name, origin=origin, destination=destination)
        prompt = [
            {"role": "system", "content": "Answer with one word."},
            {"role": "user", "content": f"{sentence}\nDestination city:"},
        ]
        print(json.dumps({"prompt": prompt, "answer": destination}))


if __name__ == "__main__":
    main()
