"""A user's reward and filter, written against the documentation of release 1501a2d."""

import os
import resource


def compute_score(data_source, solution_str, ground_truth, extra_info):
    right = sum(digit in ground_truth for digit in solution_str) / 2
    return {"score": extra_info["offset"] + right, "acc": float(solution_str == ground_truth)}


def crash_on_one_prompt(prompt, rewards):
    """Gets that prompt quarantined."""
    if prompt.index == 6:
        with open("crashes.txt", "a") as file:
            file.write("crash\n")
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        os.abort()
