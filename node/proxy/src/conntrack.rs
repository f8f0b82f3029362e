//! Deletes the kernel's entries of UDP flows that lead to a removed backend or to none, or that come from an excluded client, and
//! of all flows of ended pods.
//!
//! UDP has no end of a connection: a client that keeps sending from one port would never get another backend. The messages are
//! those of `linux/netfilter/nfnetlink_conntrack.h`.

pub(crate) mod sysctls;

use crate::route::{Family, Protocol};
use crate::table::RouteChange;
use ipnet::IpNet;
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink, recv, send, socket_with};
use std::collections::{HashMap, HashSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::time::Duration;

const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
const IPCTNL_MSG_CT_GET: u16 = 0x101;
const IPCTNL_MSG_CT_DELETE: u16 = 0x102;
const NLM_F_REQUEST: u16 = 1;
const NLM_F_DUMP: u16 = 0x300;
const NLA_TYPE_MASK: u16 = 0x3fff;
const CTA_TUPLE_ORIG: u16 = 1;
const CTA_TUPLE_REPLY: u16 = 2;
const CTA_STATUS: u16 = 3;
/// In the status: TCP has completed its handshake, or UDP has continued after a reply.
const IPS_ASSURED: u32 = 4;
const CTA_TUPLE_IP: u16 = 1;
const CTA_TUPLE_PROTO: u16 = 2;
const CTA_PROTO_NUM: u16 = 1;
/// The attributes of one side of a tuple: IPv4 address, IPv6 address and port.
const SOURCE: [u16; 3] = [1, 3, 2];
const DESTINATION: [u16; 3] = [2, 4, 3];

/// Sizes of `nlmsghdr` and `nfgenmsg`.
const HEADER_BYTES: usize = 16;
const FAMILY_BYTES: usize = 4;
/// The kernel sends a dump in parts of at most this size.
const PART_BYTES_MAX: usize = 32 * 1024;
const RESPONSE_MAX: Duration = Duration::from_secs(10);
/// Limit of a [`Backlog`], which grows while updates or deletions keep failing. A larger one is cleared, and its stale flows stay.
const BACKLOG_FRONTENDS_MAX: usize = 100_000;

/// The valid flows, by frontend.
type Valid = HashMap<SocketAddr, ValidFlows>;

#[derive(Clone)]
struct ValidFlows {
    backends: HashSet<SocketAddr>,
    /// The allowed clients, as sorted networks that do not overlap; `None` for all.
    sources: Option<Vec<IpNet>>,
}

impl ValidFlows {
    fn allows(&self, client: IpAddr) -> bool {
        self.sources.as_ref().is_none_or(|sources| {
            let first = sources.partition_point(|network| network.broadcast() < client);
            sources.get(first).is_some_and(|network| network.contains(&client))
        })
    }
}

/// The UDP frontends that have changed since their stale flows were last deleted.
#[derive(Default)]
pub(crate) struct Backlog(Valid);

impl Backlog {
    pub(crate) fn add(&mut self, changes: &[RouteChange]) {
        if self.0.len() > BACKLOG_FRONTENDS_MAX {
            self.0.clear();
        }
        for change in changes.iter().filter(|change| change.frontend.protocol == Protocol::Udp) {
            let backends = change.new.iter().flat_map(|route| route.all_backends());
            let flow_only = change.new.iter().flat_map(|route| &route.flow_only).copied();
            let backends = backends.map(|backend| backend.address).chain(flow_only).collect();
            let sources = change.new.as_ref().and_then(|route| route.sources.clone());
            self.0.insert(change.frontend.address, ValidFlows { backends, sources });
        }
    }

    /// Deletes the stale flows of a family. Must be called after its rules were changed, so that the next packet finds the new ones.
    /// After an error the frontends stay for the next call.
    pub(crate) async fn clean(&mut self, family: Family) -> io::Result<()> {
        let mut valid = self.0.clone();
        valid.retain(|address, _| Family::of(address.ip()) == family);
        if !valid.is_empty() {
            delete(move |entry| is_stale(entry, &valid) == Some(true)).await?;
            self.0.retain(|address, _| Family::of(address.ip()) != family);
        }
        Ok(())
    }
}

/// Deletes the flows from and to addresses that pods have released. The firewall lets known flows pass, so a client that keeps
/// sending would reach the next pod with the address.
pub(crate) async fn forget(released: HashSet<IpAddr>) -> io::Result<()> {
    delete(move |entry| {
        // The source of replies is the destination after its translation.
        let source = |direction| ip(tuple(entry, direction)?, SOURCE);
        [CTA_TUPLE_ORIG, CTA_TUPLE_REPLY].into_iter().filter_map(source).any(|side| released.contains(&side))
    })
    .await
}

/// Deletes the flows to these addresses that lack [`IPS_ASSURED`]. The firewall would let a pod reply to a datagram
/// from before its isolation, and the flow would then stay open in both directions.
pub(crate) async fn forget_attempts(targets: HashSet<IpAddr>) -> io::Result<()> {
    if targets.is_empty() {
        return Ok(());
    }
    delete(move |entry| target_of_attempt(entry).is_some_and(|target| targets.contains(&target))).await
}

async fn delete(is_selected: impl Fn(&[u8]) -> bool + Send + 'static) -> io::Result<()> {
    let (dump, deletions) = (open()?, open()?);
    tokio::task::spawn_blocking(move || delete_selected(&dump, &deletions, is_selected)).await?
}

fn open() -> io::Result<OwnedFd> {
    let socket = socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, Some(netlink::NETFILTER))?;
    set_socket_timeout(&socket, Timeout::Recv, Some(RESPONSE_MAX))?;
    Ok(socket)
}

fn delete_selected(dump: &OwnedFd, deletions: &OwnedFd, is_selected: impl Fn(&[u8]) -> bool) -> io::Result<()> {
    request(dump, IPCTNL_MSG_CT_GET, NLM_F_DUMP, &[0; FAMILY_BYTES])?;
    let mut buffer = vec![0; PART_BYTES_MAX];
    loop {
        let (length, _) = rustix::io::retry_on_intr(|| recv(dump, &mut buffer[..], RecvFlags::empty()))?;
        let mut rest = &buffer[..length];
        while let Some((kind, body)) = next_message(&mut rest) {
            match kind {
                NLMSG_DONE => return Ok(()),
                NLMSG_ERROR => {
                    let code = body.first_chunk().copied().map_or(0, i32::from_ne_bytes);
                    return Err(io::Error::from_raw_os_error(code.saturating_neg()));
                }
                // The description of an entry identifies it. The only expected error is that it has expired.
                _ if is_selected(body) => request(deletions, IPCTNL_MSG_CT_DELETE, 0, body)?,
                _ => {}
            }
        }
    }
}

fn request(socket: &OwnedFd, kind: u16, flags: u16, body: &[u8]) -> io::Result<()> {
    let length = u32::try_from(HEADER_BYTES + body.len()).map_err(io::Error::other)?.to_ne_bytes();
    let message = [&length[..], &kind.to_ne_bytes(), &(NLM_F_REQUEST | flags).to_ne_bytes(), &[0; 8], body].concat();
    send(socket, &message, SendFlags::empty())?;
    Ok(())
}

fn is_stale(entry: &[u8], valid: &Valid) -> Option<bool> {
    let request = tuple(entry, CTA_TUPLE_ORIG)?;
    let flows = valid.get(&udp_address(request, DESTINATION)?)?;
    let backend = udp_address(tuple(entry, CTA_TUPLE_REPLY)?, SOURCE)?;
    Some(!flows.backends.contains(&backend) || !flows.allows(ip(request, SOURCE)?))
}

/// The destination after its translation. `None` for an open connection.
fn target_of_attempt(entry: &[u8]) -> Option<IpAddr> {
    let status = u32::from_be_bytes(*attribute(entry.get(FAMILY_BYTES..)?, CTA_STATUS)?.first_chunk()?);
    ip(tuple(entry, CTA_TUPLE_REPLY)?, SOURCE).filter(|_| status & IPS_ASSURED == 0)
}

fn tuple(entry: &[u8], direction: u16) -> Option<&[u8]> {
    attribute(entry.get(FAMILY_BYTES..)?, direction)
}

fn ip(tuple: &[u8], [v4, v6, _]: [u16; 3]) -> Option<IpAddr> {
    let ips = attribute(tuple, CTA_TUPLE_IP)?;
    Some(match attribute(ips, v4) {
        Some(bytes) => IpAddr::from(*bytes.first_chunk::<4>()?),
        None => IpAddr::from(*attribute(ips, v6)?.first_chunk::<16>()?),
    })
}

fn udp_address(tuple: &[u8], side @ [_, _, port]: [u16; 3]) -> Option<SocketAddr> {
    let (ip, protocol) = (ip(tuple, side)?, attribute(tuple, CTA_TUPLE_PROTO)?);
    let port = u16::from_be_bytes(*attribute(protocol, port)?.first_chunk()?);
    (attribute(protocol, CTA_PROTO_NUM)? == [Protocol::Udp as u8]).then_some(SocketAddr::new(ip, port))
}

fn next_message<'a>(rest: &mut &'a [u8]) -> Option<(u16, &'a [u8])> {
    let (length, after) = rest.split_first_chunk()?;
    let length = usize::try_from(u32::from_ne_bytes(*length)).ok()?;
    let message = (u16::from_ne_bytes(*after.first_chunk()?), rest.get(HEADER_BYTES..length)?);
    *rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
    Some(message)
}

fn attribute(mut attributes: &[u8], wanted: u16) -> Option<&[u8]> {
    loop {
        let (length, after) = attributes.split_first_chunk()?;
        let length = usize::from(u16::from_ne_bytes(*length));
        let value = attributes.get(4..length)?;
        if u16::from_ne_bytes(*after.first_chunk()?) & NLA_TYPE_MASK == wanted {
            return Some(value);
        }
        attributes = attributes.get(length.next_multiple_of(4)..)?;
    }
}
