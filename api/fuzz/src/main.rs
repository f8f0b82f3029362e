//! Runs the target `$RAFTSMAN_FUZZ_TARGET` with libFuzzer, after writing its examples to the folder `corpus`.

#![no_main]

use std::sync::LazyLock;

use api_fuzz::{TARGETS, Target};

static TARGET: LazyLock<&Target> = LazyLock::new(|| {
    let name = std::env::var("RAFTSMAN_FUZZ_TARGET").unwrap_or_default();
    TARGETS.iter().find(|target| target.name == name).expect("RAFTSMAN_FUZZ_TARGET names a target")
});

fn write_examples() {
    for (index, example) in (TARGET.examples)().iter().enumerate() {
        std::fs::write(format!("corpus/example-{index}"), example).expect("deploy/fuzz has created the folder");
    }
}

libfuzzer_sys::fuzz_target!(init: write_examples(), |input: &[u8]| {
    (TARGET.check)(input);
});
