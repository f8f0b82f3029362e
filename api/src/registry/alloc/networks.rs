//! The networks of a setting such as `--service-cidr`.

use super::range::Range;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

/// One network, or one of each IP family. As text they are separated by a comma.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(try_from = "String", into = "String")]
pub struct Networks {
    first: IpNet,
    second: Option<IpNet>,
}

#[derive(Debug, thiserror::Error)]
pub enum NetworksError {
    #[error("{0:?} is not a network such as 10.96.0.0/16")]
    Syntax(String),
    #[error("expected one network, or one of each IP family")]
    Families,
}

impl Networks {
    /// # Errors
    /// There is no network, or several of one family.
    pub fn new(networks: &[IpNet]) -> Result<Self, NetworksError> {
        match *networks {
            [first] => Ok(Self { first, second: None }),
            [first, second] if first.addr().is_ipv4() != second.addr().is_ipv4() => {
                Ok(Self { first, second: Some(second) })
            }
            _ => Err(NetworksError::Families),
        }
    }

    /// The network of the default family.
    pub fn first(self) -> IpNet {
        self.first
    }

    pub fn iter(self) -> impl Iterator<Item = IpNet> {
        std::iter::once(self.first).chain(self.second)
    }

    pub fn is_dual_stack(self) -> bool {
        self.second.is_some()
    }

    /// The address of the Service `kubernetes`, if these are the networks of Services.
    pub fn first_address(self) -> IpAddr {
        Range::new(self.first).at(1)
    }
}

impl FromStr for Networks {
    type Err = NetworksError;

    fn from_str(text: &str) -> Result<Self, NetworksError> {
        let parse = |part: &str| part.trim().parse().map_err(|_| NetworksError::Syntax(part.to_owned()));
        Self::new(&text.split(',').map(parse).collect::<Result<Vec<IpNet>, _>>()?)
    }
}

impl fmt::Display for Networks {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}", self.first)?;
        self.second.map_or(Ok(()), |second| write!(formatter, ",{second}"))
    }
}

impl TryFrom<String> for Networks {
    type Error = NetworksError;

    fn try_from(text: String) -> Result<Self, NetworksError> {
        text.parse()
    }
}

impl From<Networks> for String {
    fn from(networks: Networks) -> Self {
        networks.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn there_is_at_most_one_network_per_family() {
        for text in ["10.96.0.0/16", "10.96.0.0/16,fd96::/112", "fd96::/112,10.96.0.0/16"] {
            let networks: Networks = serde_json::from_value(text.into()).unwrap();
            assert_eq!(serde_json::to_value(networks).unwrap(), text);
        }
        for text in ["", "10.96.0.0/16,", "10.96.0.0/16,10.97.0.0/16", "10.96.0.0/16,fd96::/112,fd97::/112"] {
            assert!(text.parse::<Networks>().is_err(), "{text}");
        }
    }

    #[test]
    fn the_first_address_follows_that_of_the_network_in_both_families() {
        let first = |text: &str| text.parse::<Networks>().unwrap().first_address().to_string();
        assert_eq!(["10.96.0.0/16,fd96::/112", "fd96::/112"].map(first), ["10.96.0.1", "fd96::1"]);
    }
}
