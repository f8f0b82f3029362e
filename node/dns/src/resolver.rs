//! Builds the response to a query.

use crate::forward::Forwarder;
use crate::transport::Transport;
use crate::turns::Turns;
use crate::zone::{Lookup, Record, Zone};
use parking_lot::Mutex;
use rand::seq::SliceRandom;
use simple_dns::rdata::{CNAME, OPT, PTR, RData, SOA, SRV, TXT};
use simple_dns::{
    CLASS, Name, OPCODE, Packet, PacketFlag, QTYPE, Question, RCODE, ResourceRecord, TYPE, header_buffer,
};
use std::net::IpAddr;
use std::sync::Arc;

/// Lifetime of records, and of the knowledge that there are none. The default of CoreDNS.
const TTL_SECONDS: u32 = 5;
/// Longest chain of external names.
const ALIASES_MAX: usize = 8;
/// Limits for a response over UDP without and with EDNS.
const PLAIN_BYTES_MAX: u16 = 512;
const EDNS_BYTES_MAX: u16 = 4096;
const HEADER_BYTES: usize = 12;
/// Length of an IPv4 address record with a compressed name. No record of a long response is shorter.
const RECORD_BYTES_MIN: usize = 16;
/// Limits for the response about the target of an external name: its records, and its size without compression.
const FOREIGN_RECORDS_MAX: usize = 256;
const FOREIGN_BYTES_MAX: usize = 16 << 10;

pub(crate) struct Resolver {
    pub(crate) zone: Zone,
    pub(crate) forwarder: Arc<Forwarder>,
    pub(crate) turns: Mutex<Turns>,
}

impl Resolver {
    pub(crate) fn new(zone: Zone, forwarder: Arc<Forwarder>) -> Self {
        Self { zone, forwarder, turns: Mutex::default() }
    }

    /// Returns `None` for a message that is no query.
    pub(crate) async fn respond(&self, message: &[u8], transport: Transport, client: IpAddr) -> Option<Vec<u8>> {
        if message.len() < HEADER_BYTES || header_buffer::has_flags(message, PacketFlag::RESPONSE).ok()? {
            return None;
        }
        let mut response = Packet::new_reply(header_buffer::id(message).ok()?);
        let Some(query) = parse_query(message) else {
            *response.rcode_mut() = RCODE::FormatError;
            return response.build_bytes_vec().ok();
        };
        let question = &query.questions[0];
        response.questions.push(question.clone());
        response.set_flags(PacketFlag::RECURSION_AVAILABLE);
        if query.has_flags(PacketFlag::RECURSION_DESIRED) {
            response.set_flags(PacketFlag::RECURSION_DESIRED);
        }
        *response.opcode_mut() = query.opcode();
        *response.opt_mut() = query.opt().map(|_| edns());

        let bytes_max = match transport {
            Transport::Udp => query.opt().map_or(0, |edns| edns.udp_packet_size).clamp(PLAIN_BYTES_MAX, EDNS_BYTES_MAX),
            Transport::Tcp => u16::MAX,
        };
        // More than fit, so that `encode` sets the flag TC if any are left out.
        let records_max = usize::from(bytes_max) / RECORD_BYTES_MIN + 1;
        let name = question.qname.to_string().to_ascii_lowercase();
        let is_supported =
            query.opcode() == OPCODE::StandardQuery && ![QTYPE::AXFR, QTYPE::IXFR].contains(&question.qtype);
        *response.rcode_mut() = match is_supported.then(|| self.lookup(&name, question.qtype, records_max)) {
            None => RCODE::NotImplemented,
            Some(Lookup::Foreign) => match self.forwarder.forward(&name, message, transport).await {
                Some(forwarded) => return Some(forwarded),
                None => RCODE::ServerFailure,
            },
            Some(lookup) => self.answer(question, lookup, transport, client, records_max, &mut response).await,
        };
        encode(response, bytes_max.into())
    }

    fn lookup(&self, name: &str, kind: QTYPE, records_max: usize) -> Lookup {
        self.zone.lookup(name, kind == TYPE::SRV.into(), records_max)
    }

    /// Adds the records of a name of the cluster, and follows aliases: the resolvers of C libraries do not.
    async fn answer<'a>(
        &self,
        question: &Question<'a>,
        mut lookup: Lookup,
        transport: Transport,
        client: IpAddr,
        records_max: usize,
        response: &mut Packet<'a>,
    ) -> RCODE {
        response.set_flags(PacketFlag::AUTHORITATIVE_ANSWER);
        let (mut owner, kind) = (question.qname.clone(), question.qtype);
        for _ in 0..ALIASES_MAX {
            let (records, code) = match lookup {
                Lookup::Found(records) => (records, RCODE::NoError),
                Lookup::Missing => (Vec::new(), RCODE::NameError),
                Lookup::Unavailable => break,
                Lookup::Foreign => {
                    self.add_foreign(owner, kind, transport, client, response).await;
                    return RCODE::NoError;
                }
            };
            match &records[..] {
                [alias @ Record::Cname(target)] if kind != TYPE::CNAME.into() => {
                    response.answers.push(self.resource(owner, alias));
                    (owner, lookup) = (name(target), self.lookup(target, kind, records_max));
                }
                _ => {
                    self.add_records(&owner, kind, records, records_max, response);
                    return code;
                }
            }
        }
        response.answers.clear();
        RCODE::ServerFailure
    }

    fn add_records<'a>(
        &self,
        owner: &Name<'a>,
        kind: QTYPE,
        mut records: Vec<Record>,
        records_max: usize,
        response: &mut Packet<'a>,
    ) {
        records.retain(|record| kind == QTYPE::ANY || kind == self.data(record).type_code().into());
        records.sort_unstable();
        records.dedup();
        // Most clients use the first record.
        records.shuffle(&mut rand::rng());
        for record in records.iter().take(records_max) {
            response.answers.push(self.resource(owner.clone(), record));
            if let Record::Srv { target, addresses, .. } = record {
                let address = |ip: &IpAddr| self.resource(name(target), &Record::Address(*ip));
                let left = records_max.saturating_sub(response.additional_records.len());
                response.additional_records.extend(addresses.iter().take(left).map(address));
            }
        }
        if records.is_empty() {
            response.name_servers.push(self.resource(name(&self.zone.domain), &Record::Soa));
        }
    }

    /// Adds the records of an alias's target outside the cluster, if they are available. As in CoreDNS, errors of the target are not
    /// passed on: musl gives up the whole lookup if only the AAAA query fails.
    async fn add_foreign(
        &self,
        target: Name<'_>,
        kind: QTYPE,
        transport: Transport,
        client: IpAddr,
        response: &mut Packet<'_>,
    ) -> Option<()> {
        let (name, mut query) = (target.to_string(), Packet::new_query(rand::random()));
        query.set_flags(PacketFlag::RECURSION_DESIRED);
        query.questions.push(Question::new(target, kind, CLASS::IN.into(), false));
        *query.opt_mut() = Some(edns());
        let message = self.forwarder.forward(&name, &query.build_bytes_vec().ok()?, transport).await?;
        // Each record is decoded and encoded again, and the target's server can release many responses at once.
        if message.len() > usize::from(PLAIN_BYTES_MAX) {
            let queue = self.turns.lock().queue_of(client);
            queue.wait_for_turn().await;
        }
        let foreign = parse_foreign(&message)?;
        if foreign.has_flags(PacketFlag::TRUNCATION) {
            response.set_flags(PacketFlag::TRUNCATION);
        }
        response.answers.extend(foreign.answers.into_iter().map(ResourceRecord::into_owned));
        Some(())
    }

    fn resource<'a>(&self, owner: Name<'a>, record: &Record) -> ResourceRecord<'a> {
        ResourceRecord::new(owner, CLASS::IN, TTL_SECONDS, self.data(record))
    }

    fn data<'a>(&self, record: &Record) -> RData<'a> {
        match record {
            Record::Address(IpAddr::V4(ip)) => RData::A((*ip).into()),
            Record::Address(IpAddr::V6(ip)) => RData::AAAA((*ip).into()),
            Record::Srv { target, port, .. } => {
                RData::SRV(SRV { priority: 0, weight: 100, port: *port, target: name(target) })
            }
            Record::Cname(target) => RData::CNAME(CNAME(name(target))),
            Record::Ptr(target) => RData::PTR(PTR(name(target))),
            Record::Txt(text) => RData::TXT(TXT::new().with_string(text).unwrap_or_default()),
            // Only `minimum` has an effect, since there are no secondary servers.
            Record::Soa => RData::SOA(SOA {
                mname: name(&format!("ns.dns.{}", self.zone.domain)),
                rname: name(&format!("hostmaster.{}", self.zone.domain)),
                serial: 1,
                refresh: 7200,
                retry: 1800,
                expire: 86400,
                minimum: TTL_SECONDS,
            }),
        }
    }
}

/// Parses a message with one question, and frees its records and EDNS options, because the result is kept while it is forwarded.
/// Each name in a record can be a pointer of 2 bytes to 127 labels, which take 3 KB.
pub(crate) fn parse_query(message: &[u8]) -> Option<Packet<'_>> {
    let mut query = Packet::parse(message).ok().filter(|query| query.questions.len() == 1)?;
    (query.answers, query.name_servers, query.additional_records) = (Vec::new(), Vec::new(), Vec::new());
    if let Some(edns) = query.opt_mut() {
        edns.opt_codes = Vec::new();
    }
    Some(query)
}

/// Returns `None` for a response that would take long to copy. Each name can be a pointer of 2 bytes to 127 labels.
pub(crate) fn parse_foreign(message: &[u8]) -> Option<Packet<'_>> {
    use header_buffer::{additional_records, answers, name_servers, questions};
    let counts = [questions(message), answers(message), name_servers(message), additional_records(message)];
    if counts.into_iter().flatten().map(usize::from).sum::<usize>() > FOREIGN_RECORDS_MAX {
        return None;
    }
    let packet = Packet::parse(message).ok()?;
    (packet.build_bytes_vec().ok()?.len() <= FOREIGN_BYTES_MAX).then_some(packet)
}

/// Leaves out records until the response fits. The flag TC then makes the client repeat its query over TCP.
fn encode(mut response: Packet<'_>, bytes_max: usize) -> Option<Vec<u8>> {
    loop {
        let bytes = response.build_bytes_vec_compressed().ok()?;
        if bytes.len() <= bytes_max || response.answers.is_empty() {
            return Some(bytes);
        }
        if std::mem::take(&mut response.additional_records).is_empty() {
            response.answers.truncate(response.answers.len() * bytes_max / bytes.len());
            response.set_flags(PacketFlag::TRUNCATION);
        }
    }
}

fn name<'a>(text: &str) -> Name<'a> {
    Name::new_unchecked(text).into_owned()
}

fn edns<'a>() -> OPT<'a> {
    OPT { opt_codes: Vec::new(), udp_packet_size: EDNS_BYTES_MAX, version: 0, flags: 0 }
}
