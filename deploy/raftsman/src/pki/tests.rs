use super::*;
use api_machinery::machines::KUBELET_CLIENTS;
use std::time::Duration;

// proves: SE-01
#[test]
fn the_tree_is_made_once_and_kept() {
    let folder = tempfile::tempdir().unwrap();
    let pki = Pki::create(folder.path()).unwrap();
    pki.ensure_server("a", &["192.0.2.1".to_owned()]).unwrap();
    let before = (pki.ca_certificate().unwrap(), pki.pair("a.apiserver").unwrap().certificate);
    let again = Pki::create(folder.path()).unwrap();
    again.ensure_server("a", &["192.0.2.1".to_owned()]).unwrap();
    assert_eq!(before, (again.ca_certificate().unwrap(), again.pair("a.apiserver").unwrap().certificate));
}

#[test]
fn a_missing_ca_certificate_does_not_replace_the_keys() {
    let folder = tempfile::tempdir().unwrap();
    let pki = Pki::create(folder.path()).unwrap();
    let keys = || ["ca", "store-ca", "service-account"].map(|name| files::read(&pki.key_file(name)).unwrap());
    let before = keys();
    std::fs::remove_file(pki.certificate_file("ca")).unwrap();
    let error = Pki::create(folder.path()).unwrap_err().to_string();
    assert!(error.contains("ca.crt is missing"), "{error}");
    assert_eq!(keys(), before);
}

#[test]
fn a_truncated_key_prevents_the_start() {
    let folder = tempfile::tempdir().unwrap();
    let pki = Pki::create(folder.path()).unwrap();
    for (name, bytes) in [("admin", 0), ("ca", 100)] {
        let key = pki.pair(name).unwrap().key;
        std::fs::write(pki.key_file(name), &key[..bytes]).unwrap();
        let error = Pki::create(folder.path()).unwrap_err().to_string();
        assert!(error.contains(&format!("{name}.key is empty or truncated")), "{error}");
        std::fs::write(pki.key_file(name), key).unwrap();
    }
}

#[test]
fn a_new_address_renews_the_leaf_and_not_the_authority() {
    let folder = tempfile::tempdir().unwrap();
    let pki = Pki::create(folder.path()).unwrap();
    pki.ensure_server("a", &[]).unwrap();
    let before = (pki.ca_certificate().unwrap(), pki.pair("a.apiserver").unwrap().certificate);
    pki.ensure_server("a", &["192.0.2.7".to_owned()]).unwrap();
    assert_eq!(before.0, pki.ca_certificate().unwrap());
    assert_ne!(before.1, pki.pair("a.apiserver").unwrap().certificate);
}

#[test]
fn a_server_keeps_the_names_that_were_signed_in_advance() {
    let folder = tempfile::tempdir().unwrap();
    let pki = Pki::create(folder.path()).unwrap();
    pki.ensure_server("a", &["a.example".to_owned()]).unwrap();
    // The first start adds the name of the node.
    pki.ensure_server("a", &["node".to_owned()]).unwrap();
    for certificate in ["a.apiserver", "a.store"] {
        let names = Facts::of(&pki.pair(certificate).unwrap().certificate).unwrap().names;
        for wanted in ["a.example", "node", "localhost"] {
            assert_eq!(names.iter().filter(|name| name.as_str() == wanted).count(), 1, "{wanted}: {names:?}");
        }
    }
}

#[test]
fn changing_names_replace_each_other_in_a_full_certificate() {
    let folder = tempfile::tempdir().unwrap();
    let pki = Pki::create(folder.path()).unwrap();
    let first: Vec<String> = (0..renew::KEPT_NAMES_MAX).map(|index| format!("name-{index}")).collect();
    pki.ensure_server("a", &first).unwrap();
    for name in ["former", "present"] {
        pki.ensure_server("a", &[name.to_owned()]).unwrap();
    }
    let names = Facts::of(&pki.pair("a.apiserver").unwrap().certificate).unwrap().names;
    assert_eq!(["name-0", "former", "present"].map(|name| names.contains(&name.to_owned())), [true, false, true]);
}

#[test]
fn the_names_in_a_certificate_of_another_organization_are_not_signed() {
    let folder = tempfile::tempdir().unwrap();
    let pki = Pki::create(folder.path()).unwrap();
    let other = issue::authority("other", AUTHORITY_LIFETIME).unwrap();
    let leaf = issue::Leaf { names: vec!["*.example.com".to_owned()], ..issue::Leaf::server("a", Use::Server) };
    pki.write("a.apiserver", &issue::leaf(&other, &leaf, issue::LEAF_LIFETIME).unwrap()).unwrap();
    pki.ensure_server("a", &[]).unwrap();
    let names = Facts::of(&pki.pair("a.apiserver").unwrap().certificate).unwrap().names;
    assert!(!names.contains(&leaf.names[0]), "{names:?}");
}

#[test]
fn a_store_certificate_is_kept_without_the_key_of_its_authority() {
    let folder = tempfile::tempdir().unwrap();
    let pki = Pki::create(folder.path()).unwrap();
    pki.ensure_server("a", &["*.example.com".to_owned()]).unwrap();
    std::fs::remove_file(pki.key_file("store-ca")).unwrap();
    pki.ensure_member("a", &[], &["https://a.example.com:2380".to_owned()]).unwrap();
}

#[test]
fn a_key_that_others_can_read_prevents_the_start() {
    use std::os::unix::fs::PermissionsExt;
    let folder = tempfile::tempdir().unwrap();
    let pki = Pki::create(folder.path()).unwrap();
    let key = pki.key_file("ca");
    std::fs::set_permissions(&key, std::fs::Permissions::from_mode(0o640)).unwrap();
    let error = Pki::create(folder.path()).unwrap_err().to_string();
    assert!(error.contains("ca.key can be read by others (mode 0640)"), "{error}");
}

#[test]
fn a_server_name_cannot_leave_the_folder() {
    let folder = tempfile::tempdir().unwrap();
    let pki = Pki::create(folder.path()).unwrap();
    assert!(pki.ensure_server("../a", &[]).is_err());
}

// proves: SE-19
#[test]
fn certificates_are_renewed_with_the_lifetime_of_the_operators_choice_and_keep_it() {
    let folder = tempfile::tempdir().unwrap();
    let pki = Pki::create(folder.path()).unwrap();
    pki.ensure_server("a", &["192.0.2.1".to_owned()]).unwrap();
    let facts = |name: &str| Facts::of(&pki.pair(name).unwrap().certificate).unwrap();
    let before = facts("a.store");
    let week = Duration::from_secs(7 * 24 * 3600);
    let all = pki.renew(&[], Some(week)).unwrap();
    assert_eq!(all, ["a.apiserver", "a.kubelet", "a.store", "admin", "kubelet-client"]);
    let renewed = facts("a.store");
    assert_ne!(before.public_key, renewed.public_key);
    assert_eq!((renewed.lifetime(), &renewed.names, renewed.usage), (week, &before.names, before.usage));
    // Short lifetimes do not mean that it is due.
    pki.ensure_server("a", &[]).unwrap();
    assert_eq!(facts("a.store"), renewed);
    assert_eq!(pki.renew(&["a.store".to_owned()], None).unwrap(), ["a.store"]);
    assert_eq!(facts("a.store").lifetime(), week);
    for name in ["b", "ca", "service-account"] {
        let error = pki.renew(&[name.to_owned()], None).unwrap_err().to_string();
        assert!(error.contains("no certificate"), "{error}");
    }
}

// proves: DI-15
#[test]
fn a_certificate_is_renewed_before_it_expires() {
    let folder = tempfile::tempdir().unwrap();
    let pki = Pki::create(folder.path()).unwrap();
    pki.renew(&["admin".to_owned()], Some(Duration::ZERO)).unwrap();
    let (due, other) = (pki.pair("admin").unwrap(), pki.pair("kubelet-client").unwrap());
    assert!(Facts::of(&due.certificate).unwrap().needs_attention());
    pki.renew_due().unwrap();
    assert!(due != pki.pair("admin").unwrap() && other == pki.pair("kubelet-client").unwrap());
}

// proves: SE-19
#[test]
fn a_renewal_that_a_crash_interrupted_is_completed() {
    let folder = tempfile::tempdir().unwrap();
    let pki = Pki::create(folder.path()).unwrap();
    let old = pki.pair("admin").unwrap();
    pki.renew(&["admin".to_owned()], None).unwrap();
    let renewed = pki.pair("admin").unwrap();
    let (certificate, key) = (pki.certificate_file("admin"), pki.key_file("admin"));
    // Only the key has been replaced.
    files::write_public(&new(&certificate), renewed.certificate.as_bytes()).unwrap();
    files::write_public(&certificate, old.certificate.as_bytes()).unwrap();
    assert!(Pki::open(folder.path()).unwrap().pair("admin").unwrap() == renewed);
    // The new certificate was not written.
    files::write_private(&new(&key), old.key.as_bytes()).unwrap();
    assert!(Pki::open(folder.path()).unwrap().pair("admin").unwrap() == renewed);
}

#[test]
fn the_client_of_kubelets_is_no_administrator_of_the_cluster() {
    let folder = tempfile::tempdir().unwrap();
    let pair = Pki::create(folder.path()).unwrap().pair("kubelet-client").unwrap();
    let group = Facts::of(&pair.certificate).unwrap().organisation;
    assert_eq!(group.as_deref(), Some("system:raftsman:kubelet-clients"));
}

#[test]
fn an_existing_client_of_kubelets_loses_the_group_of_administrators() {
    let folder = tempfile::tempdir().unwrap();
    let pki = Pki::create(folder.path()).unwrap();
    let admin = pki.pair("admin").unwrap();
    pki.write("kubelet-client", &admin).unwrap();
    let pair = Pki::create(folder.path()).unwrap().pair("kubelet-client").unwrap();
    assert_eq!(Facts::of(&pair.certificate).unwrap().organisation.as_deref(), Some(KUBELET_CLIENTS));
    assert!(pair.key != admin.key && pki.pair("admin").unwrap() == admin);
}

/// A server that first starts without the keys of its cluster creates its own CAs.
#[test]
fn certificates_are_signed_again_after_the_authorities_of_another_server_were_copied() {
    let folder = tempfile::tempdir().unwrap();
    let [own, other] = ["own", "other"].map(|name| Pki::create(&folder.path().join(name)).unwrap());
    own.ensure_server("b", &[]).unwrap();
    for authority in AUTHORITIES {
        own.write(authority, &other.pair(authority).unwrap()).unwrap();
    }
    own.renew_due().unwrap();
    assert!(own.accepts("store-ca", "b.store") && own.accepts("ca", "admin"));
}

#[test]
fn the_signer_is_the_last_of_several_adopted_cas() {
    let folder = tempfile::tempdir().unwrap();
    let [own, other] = ["own", "other"].map(|name| issue::authority(name, AUTHORITY_LIFETIME).unwrap());
    let ca = Pair { certificate: format!("{}{}", own.certificate, other.certificate), key: own.key.clone() };
    let pki = Pki::adopt(&folder.path().join("pki"), &ca, &other.key, None).unwrap();
    assert_eq!(pki.ca_certificate().unwrap(), other.certificate + &own.certificate);
}

/// Adopts a CA of another organization after `change` has been applied to the DER of its certificate.
fn adopted(folder: &Path, constraints: rcgen::BasicConstraints, change: impl FnOnce(&mut [u8])) -> Pki {
    let key = rcgen::KeyPair::from_pem(&issue::signing_key().unwrap()).unwrap();
    let mut params = rcgen::CertificateParams::default();
    params.is_ca = rcgen::IsCa::Ca(constraints);
    params.distinguished_name.push(rcgen::DnType::OrganizationalUnitName, "one");
    params.distinguished_name.push(rcgen::DnType::OrganizationName, "two");
    let mut der = params.self_signed(&key).unwrap().der().to_vec();
    change(&mut der);
    let ca = Pair { certificate: api_machinery::certificates::pem::encode_certificate(&der), key: key.serialize_pem() };
    Pki::adopt(&folder.join("pki"), &ca, &ca.key, None).unwrap()
}

#[test]
fn a_ca_whose_name_repeats_an_attribute_issues_valid_certificates() {
    let folder = tempfile::tempdir().unwrap();
    // rcgen cannot create such a name, so O becomes a second OU. The signature of a root is not verified.
    let pki = adopted(folder.path(), rcgen::BasicConstraints::Unconstrained, |der| {
        let organizations: Vec<usize> =
            (0..der.len()).filter(|at| der[*at..].starts_with(&[6, 3, 0x55, 4, 10])).collect();
        organizations.into_iter().for_each(|at| der[at + 4] = 11);
    });
    let name = Facts::of(&pki.ca_certificate().unwrap()).unwrap().subject;
    assert!(name.ends_with("OU=one, OU=two"), "{name}");
    assert!(pki.accepts("ca", "admin"));
    pki.apply(&pki.successors(AUTHORITY_LIFETIME, jiff::Timestamp::now()).unwrap()).unwrap();
    assert_eq!(Facts::of(&pki.cross_signed("ca").unwrap()).unwrap().issuer, name);
}

#[test]
fn a_ca_that_may_not_sign_its_successor_is_reported() {
    for (path_length, may_sign) in [(0, false), (1, true)] {
        let folder = tempfile::tempdir().unwrap();
        let pki = adopted(folder.path(), rcgen::BasicConstraints::Constrained(path_length), |_| {});
        assert_eq!(pki.check_cross_signing().is_ok(), may_sign);
    }
}
