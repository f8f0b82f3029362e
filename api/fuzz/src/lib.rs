//! Fuzz targets for the decoders of requests. `deploy/fuzz` runs them with libFuzzer.
//!
//! A target panics if an input violates a property, for example that a decoded value can be encoded and decoded again. Add inputs
//! that found a bug to the tests of the decoder. `bugs.txt` has a bug for each target, which `deploy/fuzz --plant` must find.

mod bodies;
mod conversions;
mod expressions;
mod parameters;
mod patches;
mod schemas;

// Included as a file, so that the fuzzer is built without the store's client and its libraries.
#[path = "../../storage/src/continue_token.rs"]
#[allow(unreachable_pub, reason = "api-storage exports the key")]
mod continue_token;

pub struct Target {
    pub name: &'static str,
    /// Checks one input. Returns true if the decoder accepted it.
    pub check: fn(&[u8]) -> bool,
    /// Valid inputs, with which the fuzzer begins.
    pub examples: fn() -> Vec<Vec<u8>>,
}

pub const TARGETS: &[Target] = &[
    bodies::JSON,
    bodies::YAML,
    bodies::PROTOBUF,
    patches::PATCHES,
    expressions::CEL,
    parameters::SELECTORS,
    parameters::CONTINUE_TOKENS,
    schemas::SCHEMAS,
    conversions::CONVERSION,
];

fn texts(texts: &[&str]) -> Vec<Vec<u8>> {
    texts.iter().map(|text| text.as_bytes().to_vec()).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn each_target_has_a_bug_that_can_be_planted() {
        let lines = include_str!("../bugs.txt").lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
        let mut targets = Vec::new();
        for line in lines {
            let [target, file, old, _new]: [&str; 4] = line.split('\t').collect::<Vec<_>>().try_into().unwrap();
            let source = std::fs::read_to_string(format!("{}/../../{file}", env!("CARGO_MANIFEST_DIR"))).unwrap();
            assert_eq!(source.matches(old).count(), 1, "{line}");
            targets.push(target);
        }
        assert_eq!(targets, super::TARGETS.iter().map(|target| target.name).collect::<Vec<_>>());
    }

    #[test]
    fn examples_are_accepted_and_their_prefixes_violate_no_property() {
        for target in super::TARGETS {
            for example in (target.examples)() {
                assert!((target.check)(&example), "{}: {}", target.name, String::from_utf8_lossy(&example));
                for end in (0..example.len()).step_by(7) {
                    (target.check)(&example[..end]);
                }
            }
        }
    }
}
