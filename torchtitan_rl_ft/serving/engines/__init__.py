"""One SGLang server from command line to health verdict, and the pool of them.

A pool has slots, and a slot runs one engine after another. Start reading at `pool`, then `slot`,
then `incarnation`.

The pool       pool, shared, groups (the plan of each slot), roles (active or standby), unit
Its size       scaling, lending, lent_slots
A slot         slot, external, incarnation, engine, states
Processes      launch (command lines), environment, process, workers, records, adoption
Warm starts    next_engine, gate
Health         prober (from probe to kill), verdict (decisions), pulses, health_times
Weights        updates, memory (colocation)
Requests       client, streaming, samples, sample_times, pair, drain, profiles
"""
