//! Links the binary against the older C library from `docker/glibc.sh`, if `HOWDAH_GLIBC` names it.

use std::env::var_os;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rerun-if-env-changed=HOWDAH_GLIBC");
    if var_os("CARGO_CFG_TARGET_ENV").is_none_or(|library| library != "gnu") {
        return;
    }
    if let Some(directory) = var_os("HOWDAH_GLIBC").filter(|directory| !directory.is_empty()) {
        // The linker searches it for start files and libraries before the system's.
        for option in ["-B", "-L"] {
            println!("cargo::rustc-link-arg-bins={option}{}", directory.display());
        }
    }
}
