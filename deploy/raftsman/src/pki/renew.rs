//! Signs leaf certificates that are missing or outdated, or whose renewal an operator requests.

use super::issue::{self, Leaf};
use super::store_ca::STORE_CA;
use super::{AUTHORITIES, FRONT_PROXY_CA, Facts, Pair, Pki, Use, read};
use crate::files;
use anyhow::{Context, Result, bail};
use std::sync::Once;
use std::time::Duration;

/// Maximum number of former names that a certificate keeps. A server whose address or host name changes adds one each time. The
/// oldest ones are kept, because they include those of `raftsman pki`.
pub(super) const KEPT_NAMES_MAX: usize = 64;

impl Pki {
    /// Renews all certificates that are due, or whose authority has been replaced, also copies of those of other servers.
    ///
    /// # Errors
    /// As for [`Self::ensure_server`].
    pub(crate) fn renew_due(&self) -> Result<()> {
        let _lock = self.lock()?;
        for (name, facts) in self.leaves()? {
            if let (Some(authority), Some(leaf)) = (self.authority_of(&facts), Leaf::of(&facts)) {
                self.ensure(authority, &name, &leaf)?;
            }
        }
        Ok(())
    }

    /// Renews the certificates with these names, or all, with a new key. Without `lifetime`, they are valid for as long as before.
    /// Returns their names. The store CA is renewed only if it is named, and keeps its key.
    ///
    /// # Errors
    /// There is no such certificate, or another CA has signed it; or as for [`Self::ensure_server`].
    pub(crate) fn renew(&self, names: &[String], lifetime: Option<Duration>) -> Result<Vec<String>> {
        let _lock = self.lock()?;
        let mut leaves = self.leaves()?;
        if !names.is_empty() {
            let is_known = |name: &str| name == STORE_CA || leaves.iter().any(|(known, _)| known == name);
            if let Some(unknown) = names.iter().find(|name| !is_known(name.as_str())) {
                bail!("there is no certificate {unknown:?} that can be renewed");
            }
            leaves.retain(|(name, _)| names.contains(name));
        }
        let mut renewed = Vec::new();
        if names.iter().any(|name| name == STORE_CA) {
            self.renew_store_ca(lifetime)?;
            renewed.push(STORE_CA.to_owned());
        }
        for (name, facts) in leaves {
            let (Some(authority), Some(leaf)) = (self.authority_of(&facts), Leaf::of(&facts)) else {
                if names.is_empty() {
                    continue;
                }
                bail!("{name}.crt was signed by {:?}, not by the cluster", facts.issuer);
            };
            self.write(&name, &self.sign(authority, &leaf, lifetime.unwrap_or(facts.lifetime()))?)?;
            renewed.push(name);
        }
        Ok(renewed)
    }

    /// Deletes the certificates that the cluster CA and the store CA have signed, before other CAs take their place. Afterwards
    /// they would count as those of another organization, which are kept.
    ///
    /// # Errors
    /// A file cannot be read or deleted.
    pub(crate) fn delete_leaves(&self) -> Result<()> {
        let _lock = self.lock()?;
        for (name, facts) in self.leaves()? {
            if self.authority_of(&facts).is_some_and(|authority| AUTHORITIES.contains(&authority)) {
                let path = self.certificate_file(&name);
                std::fs::remove_file(&path).with_context(|| format!("cannot delete {}", path.display()))?;
            }
        }
        Ok(())
    }

    /// The certificates of servers and clients that have a key here.
    fn leaves(&self) -> Result<Vec<(String, Facts)>> {
        let mut certificates = self.certificates()?;
        certificates.retain(|(name, facts)| facts.usage.is_some() && self.key_file(name).is_file());
        Ok(certificates)
    }

    /// The authority that has signed a certificate; `None` for one of another organization.
    fn authority_of(&self, leaf: &Facts) -> Option<&'static str> {
        let has_signed = |authority: &&str| {
            let trusted = files::read(&self.certificate_file(authority)).unwrap_or_default();
            let mut trusted = read::split(&trusted).into_iter().filter_map(|pem| Facts::of(&pem).ok());
            trusted.any(|facts| facts.subject == leaf.issuer)
        };
        AUTHORITIES.into_iter().chain([FRONT_PROXY_CA]).find(has_signed)
    }

    /// Signs a certificate unless it is current. It keeps the names that this authority has signed before, because the server does
    /// not know those that `raftsman pki` was given. The caller holds the lock.
    ///
    /// If a certificate is only due and has not expired, a failed write is no error, so that a server can start on a full disk.
    pub(super) fn ensure(&self, authority: &str, name: &str, leaf: &Leaf) -> Result<()> {
        let (mut leaf, mut lifetime, mut is_usable) = (leaf.clone(), issue::LEAF_LIFETIME, false);
        if let Ok(existing) = files::read(&self.certificate_file(name))
            && self.key_file(name).is_file()
        {
            let facts = Facts::of(&existing).with_context(|| format!("{name}.crt"))?;
            is_usable = self.is_usable(authority, &existing, &facts, &leaf)?;
            if is_usable && !facts.is_due() {
                return Ok(());
            }
            lifetime = facts.lifetime();
            if self.authority_of(&facts) == Some(authority) {
                let mut kept = facts.names;
                kept.truncate(KEPT_NAMES_MAX);
                leaf.names.retain(|wanted| !kept.contains(&read::canonical(wanted)));
                leaf.names = [kept, leaf.names].concat();
            }
        }
        let pair = self.sign(authority, &leaf, lifetime).with_context(|| format!("{name}.crt must be signed"))?;
        match self.write(name, &pair) {
            Err(error) if is_usable => {
                // A server tries again every few seconds, and has its own warning for certificates that expire soon.
                static WARNED: Once = Once::new();
                WARNED.call_once(|| tracing::warn!("failed to renew {name}.crt, which is still valid: {error:#}"));
                Ok(())
            }
            written => written,
        }
    }

    fn is_usable(&self, authority: &str, pem: &str, facts: &Facts, wanted: &Leaf) -> Result<bool> {
        if facts.remaining().is_zero() || !wanted.names.iter().all(|name| facts.names.contains(&read::canonical(name)))
        {
            return Ok(false);
        }
        // Without the authority's key, the certificate can only be kept; also if an operator brought one from elsewhere.
        let (Ok(signer), Some(signed_by)) = (self.signer(authority), self.authority_of(facts)) else { return Ok(true) };
        let chain = self.chain(authority, &signer, wanted)?;
        let signer = Facts::of(&signer.certificate)?;
        // Earlier releases gave this group to `kubelet-client`.
        let is_admin = facts.organisation.as_deref() == Some("system:masters");
        Ok(signed_by == authority
            // A leaf from the future is replaced, unless the clock is so early that a new one would be rejected, too.
            && (facts.has_begun() || !signer.has_begun())
            && (!is_admin || facts.organisation == wanted.organisation)
            && facts.is_issued_by(&signer)
            && read::split(pem).into_iter().skip(1).collect::<String>() == chain)
    }

    /// Signs a certificate with a new key.
    pub(super) fn sign(&self, authority: &str, leaf: &Leaf, lifetime: Duration) -> Result<Pair> {
        let signer = self.signer(authority)?;
        let mut pair = issue::leaf(&signer, leaf, lifetime)?;
        pair.certificate += &self.chain(authority, &signer, leaf)?;
        Ok(pair)
    }

    /// The certificate that a server sends after its own, so that clients accept it that only know the old authority.
    fn chain(&self, authority: &str, signer: &Pair, leaf: &Leaf) -> Result<String> {
        let Some(cross_signed) = self.cross_signed(authority) else { return Ok(String::new()) };
        let is_for_signer = Facts::of(&cross_signed)?.public_key == Facts::of(&signer.certificate)?.public_key;
        Ok(if is_for_signer && leaf.usage != Use::Client { cross_signed } else { String::new() })
    }
}
