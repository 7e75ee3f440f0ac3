"""Hugging Face models: their folders, their families, and the TorchTitan model of each.

    hf_config   -> families     -> architecture        -> titan or wrapper
    config.json    by model_type   sizes and features     the model, and its tensor names

A new family is an entry of `WRAPPED` (`families/wrapped.py`); CONTRIBUTING.md has the steps.
transformers supplies its mathematics, its tokenizer and its tensors' shapes (`queries.py`).

Tensor parallelism needs TorchTitan's own decoder. For a variant of that, copy
`families/qwen2.py` and list it in `FAMILIES` (`families/__init__.py`).

`platform/` has the patches of libraries, and `images/` says how text and token ids name an image.
`token_records/` has what engines report about a token besides its log-prob.
This part may use only `base`.
"""
