//! Compares Howdah with PostgreSQL on generated inputs, wherever Howdah has to know one of the server's rules. `HOWDAH_SEED` chooses other inputs.

mod access;
mod indexes;
mod settings;

use rand::SeedableRng as _;
use rand::rngs::StdRng;

fn generator() -> StdRng {
    let seed =
        testkit::containers::docker::setting("HOWDAH_SEED").map_or(1, |it| it.parse().unwrap());
    println!("HOWDAH_SEED={seed}");
    StdRng::seed_from_u64(seed)
}
