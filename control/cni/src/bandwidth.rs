//! Reads the capability `bandwidth`, and the configuration's key of that name.

use mesh_types::bandwidth::{Bandwidth, BandwidthError, Rate};
use serde::Deserialize;

use crate::failure::{Code, Failure};

/// Kubernetes has no setting for a burst, so its runtimes send a constant: this one (kubelet), or a
/// larger one (containerd, CRI-O). Taken at its word, it would lift the limit for minutes.
const PLACEHOLDER_BURST_MIN: u64 = (1 << 31) - 1;

/// Rates in bits per second, where 0 means no limit. containerd capitalises the keys.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Rates {
    #[serde(rename = "ingressRate", alias = "IngressRate")]
    ingress: u64,
    #[serde(rename = "egressRate", alias = "EgressRate")]
    egress: u64,
    #[serde(rename = "ingressBurst", alias = "IngressBurst")]
    ingress_burst: u64,
    #[serde(rename = "egressBurst", alias = "EgressBurst")]
    egress_burst: u64,
}

impl Rates {
    pub(crate) fn limit(&self) -> Result<Bandwidth, Failure> {
        check_burst("ingressBurst", self.ingress_burst)?;
        check_burst("egressBurst", self.egress_burst)?;

        let mut limit = Bandwidth::default();
        limit.inbound = rate("ingressRate", self.ingress, Rate::inbound_from_bits)?;
        limit.outbound = rate("egressRate", self.egress, Rate::from_bits)?;
        Ok(limit)
    }
}

/// Refuses a burst that somebody has chosen, because the node sizes the bucket itself.
fn check_burst(key: &str, bits: u64) -> Result<(), Failure> {
    if bits == 0 || bits >= PLACEHOLDER_BURST_MIN {
        return Ok(());
    }

    Err(Code::Unsupported.error(format!(
        "\"{key}\" in bandwidth is not supported, since the burst follows from the rate: remove \
         the key, or set it to 0"
    )))
}

fn rate(
    key: &str,
    bits: u64,
    convert: fn(u64) -> Result<Rate, BandwidthError>,
) -> Result<Option<Rate>, Failure> {
    if bits == 0 {
        return Ok(None);
    }

    match convert(bits) {
        Ok(rate) => Ok(Some(rate)),
        Err(why) => Err(Code::Unsupported.error(format!("\"{key}\" in bandwidth: {why}"))),
    }
}
