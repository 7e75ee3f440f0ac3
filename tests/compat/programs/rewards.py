"""Rewards: their signatures, what they share, and what happens when they fail."""

from .program import V0_1, V0_3, V0_4, Follow, program

AS_IN_TRL = (
    "Earlier releases ran each function in its own workers, which gave wrong rewards to files that "
    "were written for TRL's single process. rl.isolate_rewards still separates them."
)
ISOLATES = (
    "0.4.0 ignored rl.isolate_rewards for functions with common code, although the key had "
    "promised that they share no state."
)
UNPENALIZED = "Earlier releases left it unjudged, so the model never learned to avoid the failure."

STRIPS_ITS_ARGUMENT = """
    def right(completions, **_):
        for i, text in enumerate(completions):
            completions[i] = text.split(MARK)[-1]
        return [float(text == "1") for text in completions]
    """
LOOKS_FOR_THE_MARK = """
    def thinks(completions, **_):
        return [float(MARK in text) for text in completions]
    """
LEAVES_A_RESULT = """
    answers = []

    def parses(completions, **_):
        answers[:] = [text.split("+")[-1] for text in completions]
        return [1.0] * len(completions)

    def right(completions, **_):
        return [float(answers[i : i + 1] == ["1"]) for i in range(len(completions))]
    """


def rewards_of(user, response):
    """What each function gives one response."""
    found = user.preview("--response", response)
    return {name: term["reward"] for name, term in found.get("rewards", {}).items()}


@program(V0_1)
def signatures(user):
    """Weighted rewards in the forms of verl, TRL, slime and this package. One abstains."""
    names = ("compute_score", "brief", "reward_func", "native?scale=3", "abstains")
    user.write_job(
        {
            "rl.reward": ["exact_match", *(f"task.py:{name}" for name in names)],
            "rl.reward_weights": [1, 10, 100, 1000, 10000, 5],
        },
        columns=lambda n: {"data_source": "digits", "extra_info": {"level": 2}, "limit": 4},
    )
    user.write(
        "task.py",
        """
        def compute_score(data_source, solution_str, ground_truth, extra_info):
            right = data_source == "digits" and solution_str == ground_truth
            return {"score": right * extra_info["level"], "acc": right}

        def brief(prompts, completions, limit, **_):
            return [n - len(text) for text, n in zip(completions, limit)]

        async def reward_func(args, sample):
            return args.n_samples_per_prompt * (sample.label in sample.response)

        def native(prompt, response, scale):
            return scale * (response.text == prompt.answer) + prompt.columns["limit"]

        def abstains(prompt, response):
            return None
        """,
    )
    found = user.preview("--response", "1")
    return {name: found.get(name) for name in ("exit code", "rows", "reward")}


@program(V0_1, Follow(V0_4, ("rewards",), AS_IN_TRL))
def variable_of_one_file(user):
    """A function reads what the one before it has left in a variable."""
    user.write_job({"rl.reward": ["task.py:parses", "task.py:right"]})
    user.write("task.py", LEAVES_A_RESULT)
    return {"rewards": rewards_of(user, "7+1")}


@program(V0_1, Follow(V0_4, ("rewards",), AS_IN_TRL))
def arguments_of_one_file(user):
    """A function cleans the completions in place, for the one after it."""
    user.write_job({"rl.reward": ["task.py:right", "task.py:is_number"]})
    is_number = """
    def is_number(completions, **_):
        return [float(text.isdigit()) for text in completions]
    """
    user.write("task.py", '\n    MARK = "+"\n' + STRIPS_ITS_ARGUMENT + is_number)
    return {"rewards": rewards_of(user, "7+1")}


@program(V0_1, Follow(V0_4, ("rewards",), AS_IN_TRL))
def variable_of_a_common_import(user):
    """Functions of two files pass a result through a third."""
    user.write_job({"rl.reward": ["form.py:parses", "answer.py:right"]})
    user.write("common.py", "answers = []\n")
    source = LEAVES_A_RESULT.replace("answers = []", "from common import answers")
    user.write("form.py", source)
    user.write("answer.py", source)
    return {"rewards": rewards_of(user, "7+1")}


def write_two_files(user, keys, mark):
    user.write_job({"rl.reward": ["answer.py:right", "style.py:thinks"], **keys})
    user.write("common.py", 'MARK = "+"\n')
    user.write("answer.py", f"\n    {mark}\n{STRIPS_ITS_ARGUMENT}")
    user.write("style.py", f"\n    {mark}\n{LOOKS_FOR_THE_MARK}")


@program(V0_1)
def arguments_of_unrelated_files(user):
    """A function does not see what that of an unrelated file has done to its arguments."""
    write_two_files(user, {}, 'MARK = "+"')
    return {"rewards": rewards_of(user, "7+1")}


@program(V0_1, Follow(V0_4, ("rewards",), AS_IN_TRL, warns="changes its arguments"))
def arguments_of_a_common_import(user):
    """It does see that if both files import a third one."""
    write_two_files(user, {}, "from common import MARK")
    return {"rewards": rewards_of(user, "7+1")}


@program(V0_1, Follow(V0_3, ("rewards",), ISOLATES))
def isolated_arguments(user):
    """With rl.isolate_rewards, it does not."""
    write_two_files(user, {"rl.isolate_rewards": True}, "from common import MARK")
    return {"rewards": rewards_of(user, "7+1")}


@program(V0_1, Follow(V0_3, ("rewards",), ISOLATES, warns="isolate_rewards"))
def isolated_variable(user):
    """With rl.isolate_rewards, functions of one file share no variable. In 0.4.0 they did."""
    user.write_job({"rl.reward": ["task.py:parses", "task.py:right"], "rl.isolate_rewards": True})
    user.write("task.py", LEAVES_A_RESULT)
    return {"rewards": rewards_of(user, "7+1")}


@program(V0_1, Follow(V0_3, ("rewards",), ISOLATES))
def isolated_functions_overlap(user):
    """With rl.isolate_rewards, the slow functions of a file run at the same time. Each scores 1
    if it sees the other start."""
    user.write_job({"rl.reward": ["task.py:first", "task.py:second"], "rl.isolate_rewards": True})
    user.write(
        "task.py",
        """
        import os, pathlib, time

        def meet(mine, other):
            pathlib.Path(mine).touch()
            for _ in range(200):
                if os.path.exists(other):
                    return [1.0]
                time.sleep(0.1)
            return [0.0]

        def first(completions, **_):
            return meet("first", "second")

        def second(completions, **_):
            return meet("second", "first")
        """,
    )
    return {"rewards": user.score([["1"]])["rewards"]}


@program(
    V0_1,
    Follow(V0_3, ("paid gradings",), "0.4.0 repeated the judge with each try of the parser."),
    Follow(V0_4, ("rewards",), UNPENALIZED),
)
def paid_judge_beside_a_parser(user):
    """A parser raises on some answers. The paid judge in its file grades each answer once."""
    user.write_job({"rl.reward": ["task.py:judge", "task.py:parse"]})
    user.write(
        "task.py",
        """
        def judge(completions, **_):
            with open("paid.jsonl", "a") as file:
                file.write(f"{len(completions)}\\n")
            return [1.0] * len(completions)

        def parse(completions, **_):
            return [int(text) for text in completions]
        """,
    )
    scored = user.score([["1", "2", "3", "4"]], [["1", "2", "+", "4"], ["5", "6", "7", "8"]])
    return {"paid gradings": sum(user.lines("paid.jsonl")), "rewards": scored["rewards"][1][0]}


@program(V0_1, Follow(V0_4, ("raises", "exits"), UNPENALIZED))
def response_breaks_the_reward(user):
    """A response makes the reward raise or end its process. It gets the lowest reward of its group,
    and at most 0. One for which the reward returns None is unjudged."""
    user.write_job({"rl.reward": "task.py:value"})
    user.write(
        "task.py",
        """
        import os

        def value(prompt, response):
            if response.text == "exit":
                os._exit(1)
            return None if response.text == "?" else int(response.text)
        """,
    )
    groups = {"raises": ["-2", "1", "one"], "exits": ["2", "1", "exit"], "None": ["2", "1", "?"]}
    scored = user.score([["1", "2", "3"]], *([group] for group in groups.values()))
    return {name: step[0] for name, step in zip(groups, scored["rewards"][1:], strict=True)}


@program(V0_1, Follow(V0_4, ("rewards",), "The responses of a group shared one row's list."))
def reward_changes_its_row(user):
    """A function in TRL's form removes items from a column's list."""
    user.write_job({"rl.reward": "task.py:uses"}, columns=lambda n: {"numbers": [1, 2]})
    user.write(
        "task.py",
        """
        def uses(completions, numbers, **_):
            return [left.pop() if left else 0 for left in numbers]
        """,
    )
    return {"rewards": user.score([["1", "1", "1"]])["rewards"]}


SOURCE_OF_TUPLES = """
    from torchtitan_rl_ft.rollout.protocols import Prompt

    class Source:
        def __init__(self, context):
            self.count = 0

        def next(self, n):
            self.count += n
            numbers = range(self.count - n, self.count)
            return [Prompt(f"{i}>", divmod(17, 5), index=i) for i in numbers]

        def state_dict(self):
            return {"count": self.count}

        def load_state_dict(self, state):
            self.count = state["count"]

    def right(prompt, response):
        return float(KIND(map(int, response.text.split("+"))) == prompt.answer)
    """
KEEPS_TUPLES = "Earlier releases turned a source's tuple into a list, unlike the user's own script."


def answer_is_a_tuple(user, kind):
    keys = {"data.path": None, "rl.data_source": "task.py:Source", "rl.reward": "task.py:right"}
    user.write_job(keys)
    user.write("task.py", SOURCE_OF_TUPLES.replace("KIND", kind))
    return {"rewards": rewards_of(user, "3+2")}


@program(V0_1, Follow(V0_4, ("rewards",), KEEPS_TUPLES))
def reward_needs_the_tuple(user):
    """A source's answer is a tuple, and the reward compares it with a tuple."""
    return answer_is_a_tuple(user, "tuple")


@program(V0_1, Follow(V0_4, ("rewards",), KEEPS_TUPLES, warns="tuple"))
def reward_needs_a_list(user):
    """The reward compares it with a list, as earlier releases required."""
    return answer_is_a_tuple(user, "list")
