//! Reads the capability `bandwidth`, and the configuration's key of that name.

use mesh_types::bandwidth::{Bandwidth, Rate};
use serde::{Deserialize, de::IgnoredAny};

use crate::failure::{Code, Failure};

/// Rates in bits per second, where 0 means no limit. containerd capitalises the keys.
///
/// The node chooses the bursts. Runtimes must send some, and those of Kubernetes send a constant
/// that would lift the limit for minutes.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Rates {
    #[serde(rename = "ingressRate", alias = "IngressRate")]
    ingress: u64,
    #[serde(rename = "egressRate", alias = "EgressRate")]
    egress: u64,
    #[serde(rename = "ingressBurst", alias = "IngressBurst")]
    _ingress_burst: IgnoredAny,
    #[serde(rename = "egressBurst", alias = "EgressBurst")]
    _egress_burst: IgnoredAny,
}

impl Rates {
    pub(crate) fn limit(&self) -> Result<Bandwidth, Failure> {
        let mut limit = Bandwidth::default();
        limit.inbound = rate("ingressRate", self.ingress)?;
        limit.outbound = rate("egressRate", self.egress)?;
        Ok(limit)
    }
}

fn rate(key: &str, bits: u64) -> Result<Option<Rate>, Failure> {
    if bits == 0 {
        return Ok(None);
    }

    match Rate::from_bits(bits) {
        Ok(rate) => Ok(Some(rate)),
        Err(why) => Err(Code::Unsupported.error(format!("\"{key}\" in bandwidth: {why}"))),
    }
}
