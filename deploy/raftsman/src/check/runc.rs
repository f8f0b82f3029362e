//! Warns about versions of runc with published container escapes.

use super::Finding;
use node::programs;

pub(super) async fn finding() -> Finding {
    let output = programs::run("runc", &["--version"]).await.map_err(|error| error.to_string());
    Finding::advised("runc", output.and_then(|output| assess(&output)))
}

/// Assesses the output of `runc --version`.
fn assess(output: &str) -> Result<String, String> {
    let line = output.lines().next().unwrap_or_default();
    let version = line.strip_prefix("runc version ").unwrap_or_default();
    let numbers: Vec<u32> = version.split(['.', '+', '-', '~']).map_while(|part| part.parse().ok()).collect();
    let is_affected = matches!(numbers[..], [1, 0 | 1, ..] | [1, 2, ..8, ..] | [1, 3, ..3, ..])
        || matches!(version, "1.4.0-rc.1" | "1.4.0-rc.2");
    if !is_affected {
        return Ok(line.to_owned());
    }
    Err(format!(
        "version {version} lets containers escape (CVE-2025-31133), unless the distribution has patched it; \
         install a current version before you run untrusted pods"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_versions_before_the_fixes_get_a_warning() {
        let is_ok = |version| assess(&format!("runc version {version}\nspec: 1.0.2-dev\n")).is_ok();
        assert_eq!(["1.0.0~rc93+ds1", "1.1.5+ds1", "1.2.7", "1.3.2-0ubuntu1", "1.4.0-rc.2"].map(is_ok), [false; 5]);
        assert_eq!(["1.2.8", "1.2.10", "1.3.3-0ubuntu1", "1.4.1"].map(is_ok), [true; 4]);
    }
}
