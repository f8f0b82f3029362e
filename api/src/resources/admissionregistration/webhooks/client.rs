//! Validation of the address of a webhook: a URL or a Service.

use crate::resources::check;
use crate::resources::value::{has, int, text};
use api_machinery::field::{Error, ErrorList, Path};
use api_machinery::gotext::quote;
use api_machinery::names;
use serde_json::Value;

const FORM: &str = "; desired format: https://host[/path]";

pub(crate) fn validate(config: &Value, path: &Path, errors: &mut ErrorList) {
    match (config["url"].as_str(), has(config, "service")) {
        (Some(url), false) => validate_url(url, &path.child("url"), errors),
        (None, true) => validate_service(&config["service"], &path.child("service"), errors),
        _ => errors.push(Error::required(path, "exactly one of url or service is required")),
    }
}

fn validate_url(url: &str, path: &Path, errors: &mut ErrorList) {
    if url.starts_with(':') {
        let why = format!("parse {}: missing protocol scheme", quote(url));
        errors.push(Error::required(path, format!("url must be a valid URL: {why}{FORM}")));
        return;
    }
    let mut invalid = |value: &str, detail: &str| errors.push(Error::invalid(path, value, detail));
    let (rest, fragment) = url.split_once('#').unwrap_or((url, ""));
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (scheme, rest) = rest.split_once(':').filter(|(scheme, _)| !scheme.contains('/')).unwrap_or(("", rest));
    let authority = rest.strip_prefix("//").map_or("", |rest| rest.split('/').next().unwrap_or(""));
    let (user, host) = authority.rsplit_once('@').map_or((None, authority), |(user, host)| (Some(user), host));
    if !scheme.eq_ignore_ascii_case("https") {
        invalid(scheme, &format!("'https' is the only allowed URL scheme{FORM}"));
    }
    if host.is_empty() {
        invalid("", &format!("host must be specified{FORM}"));
    }
    if let Some(user) = user {
        invalid(user, "user information is not permitted in the URL");
    }
    if !fragment.is_empty() {
        invalid(fragment, "fragments are not permitted in the URL");
    }
    if !query.is_empty() {
        invalid(query, "query parameters are not permitted in the URL");
    }
}

/// kube-apiserver reports an absent name at `namespace` and the reverse.
fn validate_service(service: &Value, path: &Path, errors: &mut ErrorList) {
    check::required(text(service, "namespace"), &path.child("name"), errors);
    check::required(text(service, "name"), &path.child("namespace"), errors);
    let port = int(service, "port").unwrap_or(0);
    let problems = names::is_port_number(port);
    if !problems.is_empty() {
        let text = format!("port is not valid: {}", problems.join(", "));
        errors.push(Error::invalid(&path.child("port"), port, text));
    }
    let (url, path) = (text(service, "path"), path.child("path"));
    match url {
        "" | "/" => return,
        "//" => {
            errors.push(Error::invalid(&path, url, "segment[0] may not be empty"));
            return;
        }
        url if !url.starts_with('/') => errors.push(Error::invalid(&path, url, "must start with a '/'")),
        _ => {}
    }
    let mut rest = url.chars();
    rest.next();
    let rest = rest.as_str();
    for (index, step) in rest.strip_suffix('/').unwrap_or(rest).split('/').enumerate() {
        // Each error repeats the whole path.
        if errors.is_full() {
            return;
        }
        if step.is_empty() {
            errors.push(Error::invalid(&path, url, format!("segment[{index}] may not be empty")));
            continue;
        }
        for problem in names::is_dns1123_subdomain(step) {
            errors.push(Error::invalid(&path, url, format!("segment[{index}]: {problem}")));
        }
    }
}
