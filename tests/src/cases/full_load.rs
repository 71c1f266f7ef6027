//! Rotates the keys every two seconds for a minute, while encrypted traffic uses all the processor
//! time that the machine has.

use std::{
    net::SocketAddrV4,
    process::Command,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};

use super::{
    encryption::{connected, epoch, tasks_on_each_node},
    group,
    restart::netns,
};
use crate::{
    background::Stream,
    cluster::{Cluster, run},
    prober::Prober,
};

group!("full_load": nothing_is_lost_while_keys_are_replaced);

/// The minimum duration of the load.
const DURATION_MIN: Duration = Duration::from_secs(60);
/// The test fails with fewer key rotations than this. Keys rotate every two seconds, so 30 fit into
/// [`DURATION_MIN`], but a busy machine may miss some.
const ROTATIONS_MIN: u64 = 25;
/// The maximum duration of the load. On a busy machine the case keeps going for up to this long to
/// reach [`ROTATIONS_MIN`].
const DURATION_MAX: Duration = Duration::from_secs(150);
/// The number of full-speed connections in each direction.
const STREAMS: u16 = 2;

fn nothing_is_lost_while_keys_are_replaced(c: &Cluster) -> Result<()> {
    let tasks = tasks_on_each_node(c, "")?;
    let (from, to, to_address) = connected(c, &tasks, "m1", "w1")?;
    let (_, _, from_address) = connected(c, &tasks, "w1", "m1")?;
    let ends = [(netns(c, &from)?, from_address), (netns(c, &to)?, to_address)];
    let rotations = |before: [u64; 2]| -> Result<[u64; 2]> {
        Ok([epoch(c, "m1", "w1")? - before[0], epoch(c, "w1", "m1")? - before[1]])
    };
    let [one, other] = &ends;
    let pings = [Prober::ping(&one.0, &other.1)?, Prober::ping(&other.0, &one.1)?];
    let mut streams = Vec::new();
    for port in 9000..9000 + STREAMS {
        for (from, to) in [(one, other), (other, one)] {
            let address = SocketAddrV4::new(to.1.parse()?, port);
            streams.push(Stream::start(&from.0, &to.0, address)?);
        }
    }
    lower_priority(c)?;
    let before = rotations([0; 2])?;
    let begin = Instant::now();
    let set = |time: &str| c.meshctl("m1", &format!("swarm update --key-rotation {time}"))?.ok();
    set("2s")?;
    let rotated = loop {
        // This sleep is deliberate: the case tests sustained load, and waits for no condition.
        thread::sleep(DURATION_MIN.saturating_sub(begin.elapsed()).max(Duration::from_millis(500)));
        match rotations(before) {
            Ok(rotated) if rotated.iter().all(|count| *count >= ROTATIONS_MIN) => {
                break Ok(rotated);
            }
            other if begin.elapsed() > DURATION_MAX => break other,
            _ => {}
        }
    };
    let took = begin.elapsed();
    set("12h")?;
    let (mut bytes, mut sent) = (0, 0);
    for stream in streams {
        bytes += stream.stop()?;
    }
    for pings in pings {
        sent += pings.stop()?;
    }
    let rotated = rotated?;
    let rate = bytes as f64 * 8.0 / took.as_secs_f64() / 1e9;
    println!("    {rotated:?} rotations in {took:.1?}; {sent} pings, {rate:.2} Gbit/s");
    ensure!(rotated.iter().all(|count| *count >= ROTATIONS_MIN), "{rotated:?} rotations");
    Ok(())
}

/// Gives the packet processes the lowest priority, so that this test's load uses only CPU time that
/// nothing else on the machine needs. The streams that generate the load lower their own priority.
fn lower_priority(c: &Cluster) -> Result<()> {
    let mut shell = Command::new("sh");
    let script =
        "for p in $(pgrep -f \"vtep --dir $0/\"); do renice -n 19 $(ls /proc/$p/task); done";
    shell.args(["-c", script]).arg(&c.lab.places().state);
    run(shell, b"")?.ok().map(drop)
}
