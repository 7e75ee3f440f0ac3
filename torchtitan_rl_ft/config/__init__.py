"""What a job's configuration may say, and whether it is valid. Importing it never imports torch.

    sections/    this package's keys, each with its type, range, default and help
    schema/      all keys: those of sections/, TorchTitan's and other packages'
    loading/     TOML files, and the defaults of a job with data
    resolve.py   command line, file, registry function and defaults, merged into a `Resolved`
    checks.py    runs rules/ on a `Resolved`; deep_checks.py also builds the model
    overlay.py   applies a `Resolved` to TorchTitan's trainer config

The remaining modules derive facts from a configuration, such as its engine groups, its model
folder, its serving session, and whether the job starts fresh or resumes.
"""
