//! Reads what can limit a path on this machine: the settings of a NIC, and the load of the CPUs.

use std::{collections::BTreeMap, ffi::CStr, fs, io};

use mesh_net_types::measure::{CpuTime, Nic};

use super::sys::{Ethtool, NAME_LEN, ethtool};

/// Reads the settings of an interface in the calling thread's namespace.
#[must_use]
pub fn nic(name: String, mtu: u32) -> Nic {
    let speed = ethtool(&name, Ethtool::Settings).map_or(0, |it| it[3] & 0xffff | it[7] << 16);
    // A NIC receives on its combined channels, and on those that only receive.
    let queues = ethtool(&name, Ethtool::Channels)
        .map_or((0, 0), |it| (it[5].saturating_add(it[8]), it[1].max(it[4])));
    let offloads = offloads(&name).unwrap_or_default();
    Nic { name, mtu, speed: if speed == u32::MAX { 0 } else { speed }, queues, offloads }
}

fn offloads(link: &str) -> io::Result<BTreeMap<String, bool>> {
    let (names, blocks) =
        (ethtool(link, Ethtool::FeatureNames)?, ethtool(link, Ethtool::Features)?);
    let bytes: Vec<u8> = names[3..].iter().flat_map(|word| word.to_ne_bytes()).collect();
    let features = bytes.chunks(NAME_LEN).take(names[2] as usize).enumerate();
    let changeable = features.filter_map(|(index, name)| {
        let &[available, _, active, _] = blocks[2..].chunks(4).nth(index / 32)? else {
            return None;
        };
        let name = CStr::from_bytes_until_nul(name).ok()?.to_str().ok()?;
        let bit = 1 << (index % 32);
        (available & bit != 0).then(|| (name.to_owned(), active & bit != 0))
    });
    Ok(changeable.collect())
}

/// Reads the times of each CPU.
///
/// # Errors
/// `/proc` is not mounted.
pub fn cpu_times() -> io::Result<Vec<CpuTime>> {
    Ok(fs::read_to_string("/proc/stat")?.lines().filter_map(cpu_time).collect())
}

/// Parses a line of `/proc/stat` if it is about one CPU.
fn cpu_time(line: &str) -> Option<CpuTime> {
    let mut fields = line.split_whitespace();
    fields.next()?.strip_prefix("cpu")?.parse::<u32>().ok()?;
    let ticks: Vec<u64> = fields.map_while(|field| field.parse().ok()).collect();
    let [user, nice, system, idle, iowait, irq, softirq, steal, ..] = ticks[..] else {
        return None;
    };
    // Stolen time counts as busy, because the CPU had work that the hypervisor did not let it do.
    let busy = user + nice + system + irq + softirq + steal;
    Some(CpuTime { total: busy + idle + iowait, busy, interrupts: irq + softirq })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_lines_of_single_cpus_are_read() {
        let expected = CpuTime { total: 255, busy: 231, interrupts: 96 };
        assert_eq!(cpu_time("cpu3 1 2 4 8 16 32 64 128 0 0"), Some(expected));
        for other in ["cpu  1 2 4 8 16 32 64 128 0 0", "cpu0 1 2", "ctxt 5", ""] {
            assert_eq!(cpu_time(other), None, "{other}");
        }
    }

    #[test]
    fn offloads_are_read_by_name() {
        assert!(nic("lo".to_owned(), 0).offloads.contains_key("rx-gro"));
        assert_eq!(nic("missing".to_owned(), 0), Nic { name: "missing".into(), ..Nic::default() });
    }
}
