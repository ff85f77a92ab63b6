//! Sets the linker options of the binary that `Cargo.toml` cannot express.

use std::env::var_os;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rerun-if-env-changed=HOWDAH_GLIBC");
    // Cargo passes its settings to build scripts in environment variables.
    let is = |name: &str, value: &str| var_os(name).is_some_and(|found| found == value);
    if !is("CARGO_CFG_TARGET_ENV", "gnu") {
        return;
    }
    let older = var_os("HOWDAH_GLIBC").filter(|directory| !directory.is_empty());
    if let Some(directory) = older {
        // Link against the older C library from `docker/glibc.sh`. The linker searches it for start files and libraries before the system's. That
        // library cannot read packed relocations, so they take half a megabyte.
        for option in ["-B", "-L"] {
            println!("cargo::rustc-link-arg-bins={option}{}", directory.display());
        }
    } else if is("PROFILE", "release") {
        // Packed relocations take only five kilobytes, but need glibc 2.36 at run time.
        println!("cargo::rustc-link-arg-bins=-Wl,-z,pack-relative-relocs");
    }
}
