//! Filters the frames of a pod with the capability `NET_RAW`, at the host's end of its veth pair.
//!
//! All pods share a bridge. Without the filter, such a pod could intercept the connections of the others, change their routes, bypass
//! NetworkPolicies and fill the bridge's table of MAC addresses.
//!
//! The filter is a classic BPF program for `tc`. It is removed with the interface, and `nft flush ruleset` does not affect it.
//! It is outside of the pod's network namespace, because `AF_XDP` sockets bypass the hooks there.

use super::Client;
use super::sources::{command, run};
use crate::runtime::{Error, ErrorKind, Result};
use crate::supervise::{BRIDGE, find_program};
use serde_json::Value;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::Path;

// Offsets in a frame.
const DESTINATION_MAC: u32 = 0;
const SOURCE_MAC: u32 = 6;
const ETHER_TYPE: u32 = 12;
const ARP_SENDER_MAC: u32 = 22;
const ARP_SENDER_IP: u32 = 28;
const IPV4_SOURCE: u32 = 26;
const IPV6_NEXT_HEADER: u32 = 20;
const IPV6_HOP_LIMIT: u32 = 21;
const IPV6_SOURCE: u32 = 22;
const ICMPV6_TYPE: u32 = 54;
const ICMPV6_TARGET: u32 = 62;

const IPV4: [u8; 2] = [0x08, 0x00];
const ARP: [u8; 2] = [0x08, 0x06];
const IPV6: [u8; 2] = [0x86, 0xdd];
/// Prefix of the addresses of STP, LLDP and others. The host receives these frames on the veth, where no rule for the bridge applies.
const LINK_PROTOCOLS: [u8; 3] = [0x01, 0x80, 0xc2];
const LINK_LOCAL_PREFIX: [u8; 8] = [0xfe, 0x80, 0, 0, 0, 0, 0, 0];
/// Hop-by-hop options, routing, fragment, authentication and destination options.
const EXTENSION_HEADERS: [u8; 5] = [0, 43, 44, 51, 60];
const ICMPV6: u8 = 58;
const ROUTER_ADVERTISEMENT: u8 = 134;
const NEIGHBOR_ADVERTISEMENT: u8 = 136;
const REDIRECT: u8 = 137;

// Operations of classic BPF, and the results for `tc`.
const LOAD_WORD: u16 = 0x20;
const LOAD_BYTE: u16 = 0x30;
const JUMP_IF_EQUAL: u16 = 0x15;
const RETURN: u16 = 0x06;
/// `SKF_AD_VLAN_TAG_PRESENT`. The kernel has removed the outer tag from the frame.
const HAS_VLAN_TAG: u32 = 0xffff_f030;
const DROP: u32 = 2;
const CONTINUE: u32 = u32::MAX;

/// The connection of a pod to the bridge.
struct Port {
    /// Name of the host's end.
    name: String,
    mac: Vec<u8>,
    ipv4: Option<Ipv4Addr>,
    ipv6: Option<Ipv6Addr>,
}

/// Bytes at an offset of the frame.
type Field = (u32, Vec<u8>);

/// Drops a frame that has all fields of `when` and none of `unless`.
struct Rule {
    when: Vec<Field>,
    unless: Vec<Field>,
}

/// Operation, the numbers of instructions to skip after a true and a false comparison, and the operand.
type Instruction = (u16, usize, usize, u32);

impl Client {
    /// Attaches the filter to a sandbox on the bridge, or replaces it atomically. On a machine that cannot filter, this only warns.
    pub(super) async fn filter_frames(&self, sandbox: &str) -> Result<()> {
        let Some(port) = Port::of(&self.details(sandbox).await?["cniResult"]) else { return Ok(()) };
        let cause = match find_program("tc").zip(find_program("ip")) {
            None => "tc or ip is not installed".to_owned(),
            Some((tc, ip)) => match port.attach_filter(&tc, &ip).await {
                Ok(()) => return Ok(()),
                // A program has failed, probably because the kernel lacks a module.
                Err(error) if error.kind() == io::ErrorKind::Other => error.to_string(),
                // Such as a timeout, which a busy pod could cause.
                Err(error) => {
                    return Err(Error::new(
                        ErrorKind::Other,
                        format!("failed to filter the frames of the pod: {error}"),
                    ));
                }
            },
        };
        tracing::warn!(sandbox, cause, "failed to filter the frames of a pod: it can forge addresses");
        Ok(())
    }
}

impl Port {
    /// Reads the result of the CNI plugin in the format of containerd. `None` if the pod is not on the bridge.
    fn of(result: &Value) -> Option<Self> {
        let interfaces = result["Interfaces"].as_object().filter(|all| all.contains_key(BRIDGE))?;
        let (name, _) = interfaces.iter().find(|(name, _)| name.starts_with("veth"))?;
        let own = interfaces.get("eth0")?;
        let mac = own["Mac"].as_str()?.split(':').map(|byte| u8::from_str_radix(byte, 16).ok());
        let mut port = Self { name: name.clone(), mac: mac.collect::<Option<_>>()?, ipv4: None, ipv6: None };
        for config in own["IPConfigs"].as_array()? {
            match config["IP"].as_str()?.parse().ok()? {
                IpAddr::V4(address) => port.ipv4 = Some(address),
                IpAddr::V6(address) => port.ipv6 = Some(address),
            }
        }
        Some(port)
    }

    async fn attach_filter(&self, tc: &Path, ip: &Path) -> io::Result<()> {
        run(command(tc).args(["qdisc", "replace", "dev", &self.name, "clsact"])).await?;
        let place = ["filter", "replace", "dev", &self.name, "ingress", "priority", "1", "handle", "1"];
        run(command(tc).args(place).args(["bpf", "direct-action", "bytecode", &self.bytecode()])).await?;
        // With snooping, the bridge stops passing neighbor solicitations to pods that have not responded to an MLD query.
        // A pod could forge a query that the others ignore.
        run(command(ip).args(["link", "set", BRIDGE, "type", "bridge", "mcast_snooping", "0"])).await
    }

    /// The filter in the format of the option `bytecode` of tc-bpf(8).
    fn bytecode(&self) -> String {
        // br_netfilter skips tagged frames, and their receiver ignores a tag with the id 0.
        let mut program = vec![(LOAD_WORD, 0, 0, HAS_VLAN_TAG), (JUMP_IF_EQUAL, 1, 0, 0), (RETURN, 0, 0, DROP)];
        program.extend(self.rules().iter().flat_map(Rule::compile));
        program.push((RETURN, 0, 0, CONTINUE));
        let texts =
            program.iter().map(|(code, if_true, if_false, operand)| format!(",{code} {if_true} {if_false} {operand}"));
        program.len().to_string() + &texts.collect::<String>()
    }

    /// A load beyond the end of a frame accepts it. So the rules for the Ethernet header come first, and those for each further
    /// header before those for the next one. Receivers drop a frame with an incomplete header.
    fn rules(&self) -> Vec<Rule> {
        let field = |offset, bytes: &[u8]| (offset, bytes.to_vec());
        let rule = |when: &[&Field], unless| Rule { when: when.iter().copied().cloned().collect(), unless };
        let ipv4_or = |offset, other: Option<Ipv4Addr>| {
            self.ipv4.into_iter().chain(other).map(|address| field(offset, &address.octets())).collect()
        };
        let ipv6_or = |offset, other: Option<Ipv6Addr>| {
            let addresses = self.ipv6.into_iter().chain(other).map(|address| field(offset, &address.octets()));
            addresses.chain([field(offset, &LINK_LOCAL_PREFIX)]).collect()
        };
        let [ipv4, arp, ipv6] = [IPV4, ARP, IPV6].map(|kind| field(ETHER_TYPE, &kind));
        let icmpv6 =
            |kind, unless| rule(&[&ipv6, &field(IPV6_NEXT_HEADER, &[ICMPV6]), &field(ICMPV6_TYPE, &[kind])], unless);
        // Neighbor discovery needs this hop limit. Extension headers would hide its type from the later rules.
        let hidden =
            |header| rule(&[&ipv6, &field(IPV6_HOP_LIMIT, &[255]), &field(IPV6_NEXT_HEADER, &[header])], Vec::new());
        let mut rules = vec![
            rule(&[], vec![field(SOURCE_MAC, &self.mac)]),
            rule(&[&field(DESTINATION_MAC, &LINK_PROTOCOLS)], Vec::new()),
            rule(&[], vec![ipv4.clone(), arp.clone(), ipv6.clone()]),
            rule(&[&ipv4], ipv4_or(IPV4_SOURCE, None)),
            rule(&[&arp], vec![field(ARP_SENDER_MAC, &self.mac)]),
            // The checks for duplicate addresses have no source.
            rule(&[&arp], ipv4_or(ARP_SENDER_IP, Some(Ipv4Addr::UNSPECIFIED))),
            rule(&[&ipv6], ipv6_or(IPV6_SOURCE, Some(Ipv6Addr::UNSPECIFIED))),
        ];
        rules.extend(EXTENSION_HEADERS.map(hidden));
        rules.extend([
            icmpv6(ROUTER_ADVERTISEMENT, Vec::new()),
            icmpv6(REDIRECT, Vec::new()),
            icmpv6(NEIGHBOR_ADVERTISEMENT, ipv6_or(ICMPV6_TARGET, None)),
        ]);
        rules
    }
}

impl Rule {
    /// Works backwards, so that the distance to the next rule is the length so far.
    fn compile(&self) -> Vec<Instruction> {
        let mut program = vec![(RETURN, 0, 0, DROP)];
        for field in &self.unless {
            program.splice(..0, compare(field, program.len(), 0));
        }
        for field in self.when.iter().rev() {
            program.splice(..0, compare(field, 0, program.len()));
        }
        program
    }
}

/// Instructions that compare a field, and then skip `if_equal` or `if_different` instructions.
fn compare((offset, bytes): &Field, if_equal: usize, if_different: usize) -> Vec<Instruction> {
    let mut program = Vec::new();
    for ((offset, byte), left) in (*offset..).zip(bytes).zip((0..bytes.len()).rev()) {
        let if_true = if left == 0 { if_equal } else { 0 };
        program
            .extend([(LOAD_BYTE, 0, 0, offset), (JUMP_IF_EQUAL, if_true, 2 * left + if_different, u32::from(*byte))]);
    }
    program
}
