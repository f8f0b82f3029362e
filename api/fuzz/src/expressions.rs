//! CEL expressions. An input is their text, or it selects their parts: changes of a text seldom give a valid expression.

use crate::Target;
use api_machinery::cel::{Budget, Program, Type, Val};

/// Low, so that an expression that takes long has evaded it.
const COST_MAX: u64 = 10_000;

/// Inputs whose first byte is at least this one select parts.
const GENERATED: u8 = 0x80;
const DEPTH_MAX: usize = 6;
/// Values at the limits of their types, separated by spaces.
const VALUES: &str = "0 1 -1 2 9223372036854775807 -9223372036854775808 0u 1u 18446744073709551615u 0.0 -1.5 1e308 '' 'a' 'é€' '%s%d' \
    b'' true null [] [1,2] {} {'a':1} self self.set duration('-2562047h') timestamp('9999-12-31T23:59:59Z') optional.none()";
/// Operations, separated by spaces. Each `$` is an operand.
const OPERATIONS: &str = "$+$ $-$ $*$ $/$ $%$ -$ !$ $<$ $==$ $&&$ $||$ $?$:$ $[$] $[?$] [$,$] {$:$} size($) int($) uint($) double($) \
    string($) bytes($) duration($) timestamp($) quantity($) $.charAt($) $.substring($,$) $.indexOf($,$) $.lastIndexOf($,$) \
    $.split($,$) $.replace($,$,$) $.format($) $.matches($) $.findAll($,$) $.slice($,$) $.sum() $.min() $.map(x,$) $.getHours($)";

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
    let text = match input {
        [GENERATED..=u8::MAX, choices @ ..] => generate(&mut choices.iter(), DEPTH_MAX),
        text => String::from_utf8_lossy(text).into_owned(),
    };
    let Ok(program) = Program::compile(&text, &[("self", Type::Dyn)]) else { return false };
    let object = serde_json::json!({"metadata": {"name": "a"}, "set": [1, 2], "ratio": 0.5});
    let evaluate = || {
        let budget = Budget::new(COST_MAX);
        program.eval(&[Val::json(&object)], &budget)?.to_json(&budget)
    };
    assert_eq!(evaluate(), evaluate());
    true
}

/// An expression in which each byte selects a value or an operation. Operands have the type `dyn`, so that any of them compiles.
fn generate(choices: &mut std::slice::Iter<'_, u8>, depth: usize) -> String {
    let choice = usize::from(choices.next().copied().unwrap_or_default());
    let parts: Vec<_> = if depth == 0 || choice % 2 == 0 { VALUES } else { OPERATIONS }.split(' ').collect();
    let mut pieces = parts[choice / 2 % parts.len()].split('$');
    let first = pieces.next().unwrap_or_default().to_owned();
    pieces.fold(first, |text, piece| format!("{text}dyn({}){piece}", generate(choices, depth - 1)))
}
