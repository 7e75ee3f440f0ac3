"""The tool and the reward. Both also work in TRL's GRPOTrainer."""

import random
from typing import Any

NAMES = {
    "train": (
        "Anna Ben Clara David Elena Felix Grace Hugo Iris Jonas Karen Leo Maria Noah Olga Peter "
        "Adam Alice Amy Andrew Arthur Barbara Bill Bob Brian Carl Carol Chris Daniel Diana Edward "
        "Ellen Emily Eric Eva Frank Fred Gary George Hannah Harry Helen Henry Ian Jack James Jane "
        "Jason Jim Joan Joe John Julia Kate Kevin Laura Linda Lisa Luke Mark Martin Mary Max Mike "
        "Nancy Nick Nina Oscar Paul Philip Rachel Ralph Robert Rose Ruth Ryan Sam Sarah Scott "
        "Simon Sophie Steve Susan Ted Tim Tony Vera Victor Walter Zoe "
        "Agnes Alfred Ashley Beth Brenda Craig Derek Douglas Edith Erin Ernest Gordon Heather "
        "Holly Jerry Joyce Justin Kelly Kyle Lucas Molly Norman Owen Paula Ray Sandra Sean Stella "
        "Todd Tyler"
    ),
    "test": (
        "Aaron Alan Albert Alex Amanda Angela Betty Bruce Carlos Charles Claire Colin Dennis "
        "Donald Doris Emma Ethan Fiona Gloria Greg Howard Irene Isaac Ivan Jacob Janet Jessica "
        "Judy Keith Larry Liam Lily Louis Martha Maya Megan Mia Monica Nathan Neil Nora Oliver "
        "Omar Patrick Rebecca Rita Roger Sally Tina Wendy"
    ),
}
CITIES = {
    "train": (
        "Athens Berlin Boston Cairo Chicago Dallas Delhi Denver Dublin Geneva Lima Lisbon London "
        "Madrid Miami Milan Moscow Munich Oslo Paris Prague Rome Seattle Seoul Sydney Tokyo "
        "Toronto Venice Vienna Warsaw"
    ),
    "test": "Houston Atlanta Detroit Beijing Mumbai Naples Glasgow Hamburg Montreal Istanbul",
}


def draw_trip(name: str, split: str) -> dict[str, str]:
    rng = random.Random(name)
    words = rng.sample(["to", "from", "via"], 3)
    return dict(zip(words, rng.sample(CITIES[split].split(), 3), strict=True))


TRIPS = {name: draw_trip(name, split) for split in NAMES for name in NAMES[split].split()}


def lookup(name: str) -> str:
    """Get the record of a person.

    Args:
        name: The person's name.
    """
    if name not in TRIPS:
        return "No such person."
    route = " ".join(f"{word} {city}" for word, city in TRIPS[name].items())
    return f"{name} drove {route}."


def reward(completions: list[Any], answer: list[str], **kwargs: Any) -> list[float]:
    """1 if the last message is the destination alone."""
    replies = (messages[-1]["content"].strip().removesuffix(".") for messages in completions)
    return [float(reply == city) for reply, city in zip(replies, answer, strict=True)]
