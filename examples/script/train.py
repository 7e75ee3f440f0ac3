from datasets import Dataset

import torchtitan_rl_ft

sums = [(a, b) for a in range(10) for b in range(10)]
data = Dataset.from_list([{"prompt": f"What is {a} + {b}?", "answer": a + b} for a, b in sums])


def correct(completions, answer, **kwargs):
    last_words = [text.rstrip(". \n").split(" ")[-1] for text in completions]
    return [float(word == str(n)) for word, n in zip(last_words, answer, strict=True)]


def brief(completions, **kwargs):
    return [-len(text) / 100 for text in completions]


job = {
    "model.hf_assets_path": "HuggingFaceTB/SmolLM2-135M-Instruct",
    "data.path": data,
    "rl": {"reward": [correct, brief], "groups_per_step": 4},
    "rollout.max_response_tokens": 12,
    "optimizer.lr": 1e-5,
    "training.steps": 8,
}
result = torchtitan_rl_ft.run(None, job)
print(result.outcome, result.export_path)
