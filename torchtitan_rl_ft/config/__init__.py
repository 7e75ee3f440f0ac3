"""What a job's configuration may say. Importing it never imports torch.

sections/    this package's keys, each with its type, range, default and help
schema/      all keys: those of sections/, TorchTitan's and other packages'
loading/     the command line, TOML files, and automatic values
resolve.py   command line, file, registry function and defaults, merged into a `Resolved`
overlay.py   applies a `Resolved` to TorchTitan's trainer config
derived/     what follows from it: engine groups, model folder, session, fresh start or resume
"""
