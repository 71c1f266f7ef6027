//! Gives the benchmark's two services network policy rules, and sends probes to check that the
//! rules are enforced.

use std::{
    io::{self, ErrorKind},
    net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use mesh_lab::{Lab, topology::CLIENT};
use mesh_types::{net::Protocol, policy::Direction};
use serde_json::json;

use super::{Measure, TIMEOUT};
use crate::{
    cluster::{Cluster, Via, published},
    peers::Path,
    shell::retry,
};

/// The number of rules that [`Rules::Many`] puts into each service's policy label.
const MANY: usize = 10_000;
/// The start of the address range reserved for benchmarks (RFC 2544). The filler rules, which match
/// no traffic, use addresses from it.
const UNUSED: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 0);

/// The first and the last port on which `mesh-bench work serve` listens.
const SERVED: (u16, u16) = (7000, 7005);
/// Two ports that are probed to check that each side enforces its rules. Only the server's rules
/// deny `SERVER_DENIES`, and only the client's rules deny `CLIENT_DENIES`.
///
/// They lie on opposite sides of [`SERVED`], so a single port range can allow the served ports plus
/// exactly one of the two.
const SERVER_DENIES: u16 = 6990;
const CLIENT_DENIES: u16 = 7010;
/// [`Rules::One`] allows `ONE_ALLOWS` and denies `MANY_ALLOW`, and [`Rules::Many`] does the
/// opposite. Probing the two ports shows which rule set is in force.
const ONE_ALLOWS: u16 = 6999;
const MANY_ALLOW: u16 = 7020;
/// All the ports that are probed.
pub(super) const PROBED: [u16; 4] = [ONE_ALLOWS, MANY_ALLOW, SERVER_DENIES, CLIENT_DENIES];

/// A probe that has no answer after this time counts as denied.
const PROBE_TIMEOUT: Duration = Duration::from_millis(30);
/// The pause between probes while timing how long new rules take to be enforced.
const PROBE_INTERVAL: Duration = Duration::from_millis(2);
/// A node deletes a replaced rule set within this time. Sampling waits that long, so that the
/// deletion does not distort a sample.
const CLEANUP: Duration = Duration::from_millis(1400);

/// How many network policy rules the benchmark's client and server have: none, one or 10,000.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Rules {
    Open,
    One,
    Many,
}

impl Rules {
    pub(super) const ALL: [Self; 3] = [Self::Open, Self::One, Self::Many];

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Open => "no rules",
            Self::One => "one rule",
            Self::Many => "10,000 rules",
        }
    }

    /// Returns the value of the policy label for the server (inbound) or the client (outbound).
    fn label(self, direction: Direction, peer: &str, protocol: Protocol) -> Option<String> {
        let rule = |(first, last): (u16, u16)| format!("{peer}:{first}-{last}/{protocol}");
        let (range, other_denies) = match direction {
            Direction::Inbound => ((ONE_ALLOWS, CLIENT_DENIES), CLIENT_DENIES),
            Direction::Outbound => ((SERVER_DENIES, SERVED.1), SERVER_DENIES),
        };
        match self {
            Self::Open => None,
            Self::One => Some(rule(range)),
            Self::Many => {
                let used = [(other_denies, other_denies), (MANY_ALLOW, MANY_ALLOW), SERVED];
                // No two addresses are adjacent, so no two rules can merge into one prefix.
                let unused = (0..).take(MANY - used.len()).map(|number: u32| {
                    let address = Ipv4Addr::from_bits(UNUSED.to_bits() + 2 * number);
                    format!("{address}:{}/{protocol}", 1000 + number % 100)
                });
                Some(Vec::from_iter(unused.chain(used.map(rule))).join(","))
            }
        }
    }

    /// Whether the server's (inbound) or the client's (outbound) rules allow a port of [`PROBED`].
    fn allows(self, direction: Direction, port: u16) -> bool {
        match port {
            _ if self == Self::Open => true,
            ONE_ALLOWS => self == Self::One,
            MANY_ALLOW => self == Self::Many,
            SERVER_DENIES => direction == Direction::Outbound,
            _ => direction == Direction::Inbound,
        }
    }
}

/// A client and a server whose network policy rules are switched between samples. Both begin
/// without rules.
pub(super) struct Pair<'a> {
    cluster: &'a Cluster,
    pub(super) path: Path,
    protocol: Protocol,
    from_outside: bool,
    rules: Rules,
}

impl<'a> Pair<'a> {
    pub(super) fn new(cluster: &'a Cluster, measure: &Measure) -> Result<Self> {
        let path = cluster.path(measure.name, measure.via)?;
        let from_outside = measure.via == Via::PublishedPort;
        Ok(Self { cluster, path, protocol: measure.protocol, from_outside, rules: Rules::Open })
    }

    /// Returns the port that the client calls to reach a port of the server.
    pub(super) fn called_port(&self, port: u16) -> u16 {
        if self.from_outside { published(port) } else { port }
    }

    /// Applies `rules` to the client and the server, and waits until both enforce them. A client
    /// outside the cluster gets no rules.
    pub(super) fn switch(&mut self, rules: Rules) -> Result<()> {
        let ends: &[Direction] =
            if self.from_outside { &[Direction::Inbound] } else { &Direction::BOTH };
        let before = std::mem::replace(&mut self.rules, rules);
        if before != rules {
            ends.iter().try_for_each(|end| self.write_label(*end).map(drop))?;
        }
        retry(TIMEOUT, || {
            for port in PROBED {
                let allowed = ends.iter().all(|end| rules.allows(*end, port));
                let found = if allowed { "closed" } else { "open" };
                ensure!(self.reaches(port)? == allowed, "port {port} is {found}");
            }
            Ok(())
        })
        .context("the rules are not in force")?;
        if before == Rules::Many && rules != Rules::Many {
            thread::sleep(CLEANUP);
        }
        Ok(())
    }

    /// Removes all rules, and then applies `rules` to the server. Returns the time from the API
    /// request to the first denied probe.
    pub(super) fn time_to_close(&mut self, rules: Rules) -> Result<Duration> {
        self.switch(Rules::Open)?;
        self.rules = rules;
        let requested = self.write_label(Direction::Inbound)?;
        loop {
            let elapsed = requested.elapsed();
            // Probe twice, because a single timeout may mean that the probe was slow, not denied.
            if !self.reaches(SERVER_DENIES)? && !self.reaches(SERVER_DENIES)? {
                return Ok(elapsed);
            }
            ensure!(elapsed < TIMEOUT, "port {SERVER_DENIES} stays open with {}", rules.name());
            thread::sleep(PROBE_INTERVAL);
        }
    }

    /// Writes the policy label of the server's or the client's service, and returns the time at
    /// which the request was sent. It uses the API instead of the CLI, because the longest label
    /// exceeds the kernel's limit for one command argument.
    fn write_label(&self, direction: Direction) -> Result<Instant> {
        let (service, peer) = match direction {
            Direction::Inbound if self.from_outside => ("server", CLIENT.to_string()),
            Direction::Inbound => ("server", "client".to_owned()),
            Direction::Outbound => ("client", "server".to_owned()),
        };
        let label = self.rules.label(direction, &peer, self.protocol);
        let mut found = self.cluster.get(&format!("/services/{service}"))?;
        found["Spec"]["Labels"] = label.map_or(json!({}), |it| json!({ direction.label(): it }));
        let update = format!("/services/{service}/update?version={}", found["Version"]["Index"]);
        let requested = Instant::now();
        self.cluster.post(&update, &found["Spec"])?;
        Ok(requested)
    }

    /// Whether the first packet of a new flow from the client reaches `port` on the server.
    fn reaches(&self, port: u16) -> Result<bool> {
        let Path { client, server, to, .. } = &self.path;
        let to = SocketAddr::new(to.parse()?, self.called_port(port));
        let bind = |port: u16| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port));
        let outcome = if self.protocol == Protocol::Udp {
            let receiver = Lab::inside_netns(&server.0, || Ok(bind(port)?))?;
            receiver.set_read_timeout(Some(PROBE_TIMEOUT))?;
            Lab::inside_netns(&client.0, || Ok(bind(0)?.send_to(&[0], to)?))?;
            receiver.recv(&mut [0]).map(drop)
        } else {
            let connect = || Ok(TcpStream::connect_timeout(&to, PROBE_TIMEOUT).map(drop));
            Lab::inside_netns(&client.0, connect)?
        };
        match outcome.as_ref().map_err(io::Error::kind) {
            // Rules drop packets silently, so a refusal means that the probe got through. It is the
            // expected answer, since nothing listens on the probed TCP ports.
            Ok(()) | Err(ErrorKind::ConnectionRefused) => Ok(true),
            Err(ErrorKind::TimedOut | ErrorKind::WouldBlock) => Ok(false),
            Err(_) => outcome.map(|()| true).with_context(|| format!("probing {to}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use mesh_types::policy::parse_rules;

    use super::*;

    #[test]
    fn the_labels_have_their_number_of_rules_and_allow_what_the_probes_expect() {
        for (rules, count) in [(Rules::One, 1), (Rules::Many, MANY)] {
            for direction in Direction::BOTH {
                let label = rules.label(direction, "peer", Protocol::Udp).unwrap();
                let parsed = BTreeSet::from_iter(parse_rules(&label, direction).unwrap());
                assert_eq!(parsed.len(), count);
                let allows = |port: u16| {
                    let mut ranges = parsed.iter().filter_map(|rule| rule.ports);
                    ranges.any(|range| (range.first..=range.last).contains(&port))
                };
                assert!((SERVED.0..=SERVED.1).all(allows));
                assert_eq!(PROBED.map(allows), PROBED.map(|port| rules.allows(direction, port)));
            }
        }
    }
}
