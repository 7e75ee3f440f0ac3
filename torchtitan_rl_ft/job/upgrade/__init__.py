"""Converts what earlier releases have stored. No other code knows them.

`run`, `rollback` and `download` call `folder.upgrade` under the run's lock. Commands that only read
get the same result in memory, through `run_format.from_upgrade`.

    tables.py            what has changed about keys and module names
    names.py             applies it to plug-ins, pickles and digests
    later_keys.json      the keys that 0.1.0 lacked, with the values that its runs had in effect
    configuration.py     applies the tables to `config.resolved.json`
    allowed_stall.py     derives `recovery.allowed_stall_s` from the limits that a user had set
    data_keys.py         what a run guessed about its data, as explicit keys
    homes.py             the folders of a run
    folder.py            rewrites a run folder's small records, and its format number last
    evaluations.py       the series of evaluations
    journal.py           a journal of format 2, when it is opened
    mirror.py            a mirror's manifests and claims of format 1, when they are read
    script_digests.py    the digests of a script's objects, which were of bytecode
    events.py            events, when they are read, and the name of the weight transport

These readers serve stored runs for as long as they last:

    math_problems.py     the source of the first math recipes
    text_files.py        `data.guess_text`
    lenient_data.py      `data.lenient` (with guessed_columns.py and shared_questions.py)
    lenient_agents.py    `environment.lenient`
    json_source.py       `rl.data_source_as_json`
    kept_imports.py      three moved modules, which the user's code may import

When you change something that runs store:

* For a key or a module's name, see `tables.py`.
* For another file, add a step to `folder.STEPS`.
* Raise `run_format.FORMAT` with the first such change after a release. A new key counts as one.

An environment's interpreter imports `kept_imports.py`, so this file must import nothing.
"""
