"""Random routes for batches that no engine has sampled."""

import numpy as np
from batches_with_records import with_records

from torchtitan_rl_ft.journal.batch_records import RECORD_KEYS, place_arrays
from torchtitan_rl_ft.journal.token_records import SampleRecords, Track
from torchtitan_rl_ft.models.families import read_architecture
from torchtitan_rl_ft.models.token_records.routes import ROUTES, EngineRoutes
from torchtitan_rl_ft.models.token_records.rows import Records


def random_routes(rng, inputs, kind):
    """[inputs, layers, active], as an engine of this `EngineRoutes` could have chosen them."""
    chosen = rng.random((inputs, kind.layers, kind.count)).argsort()[..., : kind.active]
    return np.sort(chosen).astype(kind.dtype)


def routes_of_engines(batch, kind, engines):
    """Each sample's routes. They depend on its engine, and on the tokens up to each position."""
    tokens = np.split(batch.arrays["tokens"], batch.arrays["sample_offsets"][1:-1])

    def of_sample(own, engine):
        prefixes = ([engine, n, *own[:n]] for n in range(1, len(own)))
        return np.concatenate([random_routes(np.random.default_rng(p), 1, kind) for p in prefixes])

    return list(map(of_sample, tokens, engines))


def as_records(routes):
    """The records of a sample whose inputs have these routes. Its first token has none."""
    rows = Records.fixed(routes.reshape(len(routes), -1))
    return Records.joined([Records.blank(1, routes.dtype), rows])


def with_routes(batch, routes):
    return with_records(batch, [{ROUTES: as_records(own)} for own in routes])


def routes_of_step(batch, step, folder):
    """Odd steps have the routes of two engines. Even ones have none, like an earlier release's."""
    if step % 2 == 0:
        return None
    model = read_architecture(folder)
    kind = EngineRoutes.of(model.layers, model.experts)
    return routes_of_engines(batch, kind, np.arange(batch.n_samples) % 2)


def store_routes(journal, batch, routes):
    """Write the groups' files, and add their places to `batch`."""
    places, groups = [], batch.arrays["group_ids"]
    for group in np.unique(groups).tolist():
        own = (as_records(routes[i]) for i in np.flatnonzero(groups == group))
        samples = [SampleRecords({ROUTES: Track.of(records)}) for records in own]
        places += journal.record_files.write(group, samples)
    batch.arrays.update(place_arrays(places))
    batch.meta[RECORD_KEYS] = [ROUTES]
