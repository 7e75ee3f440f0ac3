"""What a job's configuration may say. Importing it never imports torch.

sections/    this package's keys, each with its type, range, default, markers and help
markers.py   the properties that a key can declare
schema/      all keys: those of sections/, TorchTitan's and other packages'
loading/     the command line, TOML files, conditional defaults and automatic values
policies.py  the rules for data and agents that a stored run may replace
origins.py   where a value comes from
resolve.py   command line, file, registry function and defaults, merged into a `Resolved`
reproducible.py  whether faults may change the job's result, and what acts on that
stored.py    reads the configuration that a run has stored
overlay.py   applies a `Resolved` to TorchTitan's trainer config
derived/     what follows from it: engine groups, model folder, session, fresh start or resume
planning/    a job's roles, their devices and nodes, and estimates of what they need

reference.py writes the manual's tables of keys, with markdown.py.

It may use `models` and `base`.
"""
