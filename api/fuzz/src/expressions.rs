//! CEL expressions.

use crate::Target;
use api_machinery::cel::{Budget, Program, Type, Val};

/// Low, so that an expression that takes long has evaded it.
const COST_MAX: u64 = 10_000;

pub(crate) const CEL: Target = Target {
    name: "cel",
    check,
    examples: || {
        let lines = include_str!("../../machinery/src/cel/examples.txt").lines().skip(1);
        lines.filter(|line| !line.contains(" => ")).map(Into::into).collect()
    },
};

/// An expression that compiles has the same result each time.
fn check(input: &[u8]) -> bool {
    let Ok(program) = Program::compile(&String::from_utf8_lossy(input), &[("self", Type::Dyn)]) else { return false };
    let object = serde_json::json!({"metadata": {"name": "a"}, "set": [1, 2], "ratio": 0.5});
    let evaluate = || {
        let budget = Budget::new(COST_MAX);
        program.eval(&[Val::json(&object)], &budget)?.to_json(&budget)
    };
    assert_eq!(evaluate(), evaluate());
    true
}
