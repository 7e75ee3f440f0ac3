"""Checks a job's tokenizer, prompts and reward, once they are open.

`preview`, `check` and `run` open them with `job/preflight/inputs.py`. The rollout role opens them
for training, and makes the checks that call the user's code.

opened.py          `Inputs`, which these checks read
prompt_lengths.py  measures the prompts
prompts.py         checks that the model gets the prompts as the user wrote them
images.py          checks of data with images
applying.py        runs the checks of those two files that `table.py` lists
rewards.py         checks that call the reward, with reward_probe.py and probe_texts.py
"""
