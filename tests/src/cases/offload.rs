//! `meshctl doctor` finds a NIC that loses large tunnelled frames, and names the remedy.

use anyhow::Result;

use super::{
    doctor::{check_rows, wait_failures},
    group,
};
use crate::cluster::Cluster;

group!("offload": a_broken_tunnel_offload_is_named);

/// The switch stands in for a NIC that cannot split tunnelled frames: it drops those that reach it
/// whole. Probes and single segments still pass.
fn a_broken_tunnel_offload_is_named(c: &Cluster) -> Result<()> {
    c.web("--mode global")?;
    let rule = "table bridge nic { chain forward { type filter hook forward priority 1; \
                iifname w1 udp dport 4789 meta length > 1600 drop; }; }";
    let offload = |state| c.on("w1", &["ethtool", "-K", "eth0", "tx-udp_tnl-segmentation", state]);
    c.on("router", &["nft", rule])?.ok()?;
    let found = (|| {
        let line = "`ethtool -K eth0 tx-udp_tnl-segmentation off` on w1";
        wait_failures(c, "", &[("tcp failed w1", line)])?;
        offload("off")?.ok()?;
        check_rows(&wait_failures(c, "", &[])?, &[("tcp ok w1", "clear"), ("tcp ok w2", "clear")])
    })();
    offload("on")?.ok()?;
    c.on("router", &["nft", "delete table bridge nic"])?.ok()?;
    found
}
