//! Measures many tasks, and many services, on three real nodes.

use std::{
    thread,
    time::{Duration, Instant},
};

use anyhow::Result;
use mesh_lab::Topology;

use super::{
    Part, Scale, Table,
    sheet::{Measure, Sheet},
    testbed::{BASELINE, CpuMeter, Setup, Testbed, spec},
};
use crate::containers::MESH;

pub(super) const TABLE: Table = Table {
    stem: "scale",
    heading: "# Scale\n\nOne manager and two workers in namespaces of this machine. Tasks are \
        `sleep` as a program of the host, on one encrypted network; each start is measured once. \
        Idle: CPU time of each node's daemon. Services: the 50 calls of `POST /services/create` up \
        to that number, each with a VIP and no replicas.\n",
    parts: &[Part::Tasks, Part::Services],
    measure,
};

const THREE: Topology = Topology { managers: 1, ..Topology::FIVE };
const STARTS: [(Measure<'_>, usize); 2] = [
    (("from 0 to 200 tasks", "s", Some(10.0)), 200),
    (("from 200 to 600 tasks", "s", Some(40.0)), 400),
];
const IDLE: Measure<'_> = ("an idle node with 200 tasks", "% of a core", Some(1.5));
const CREATE: Measure<'_> = ("creating a service", "ms", None);

fn measure(options: &Scale, sheet: &mut Sheet) {
    if options.has(Part::Tasks) {
        let mut testbeds = Vec::new();
        for setup in options.builds() {
            let started = start_tasks(options, setup, sheet);
            testbeds.extend(sheet.check(setup.name(), started));
        }

        let measured = idle(options, &testbeds, sheet);
        sheet.check("idle nodes", measured);
    }

    if options.has(Part::Services) {
        let measured = create_services(options, sheet);
        sheet.check("services", measured);
    }
}

fn start_tasks<'a>(options: &Scale, setup: Setup<'a>, sheet: &mut Sheet) -> Result<Testbed<'a>> {
    let testbed = Testbed::up(setup, THREE, options.timeout)?;
    testbed.create_app()?;

    let mut total = 0;
    for (measure, replicas) in STARTS {
        total += replicas;
        let began = Instant::now();
        testbed.post("/services/create", &spec(&format!("s{total}"), replicas, "app"))?;
        let running = || testbed.running_tasks();
        testbed.wait("running tasks", total, Duration::from_millis(100), running)?;
        sheet.add(measure, setup, setup.name(), vec![began.elapsed().as_secs_f64()]);
    }
    Ok(testbed)
}

/// Samples all labs at once, so that they see the same machine.
fn idle(options: &Scale, testbeds: &[Testbed<'_>], sheet: &mut Sheet) -> Result<()> {
    eprintln!("idle for {:?}", options.settle + options.secs);
    thread::sleep(options.settle);
    let meters = testbeds.iter().map(|testbed| CpuMeter::start(testbed.daemons("")));
    let meters = meters.collect::<Result<Vec<_>>>()?;
    thread::sleep(options.secs);

    for (testbed, meter) in testbeds.iter().zip(meters) {
        sheet.add(IDLE, testbed.setup, testbed.setup.name(), meter.percent()?);
    }
    sheet.compare(MESH, BASELINE, 0.4);
    Ok(())
}

fn create_services(options: &Scale, sheet: &mut Sheet) -> Result<()> {
    let testbed = Testbed::up(Setup::Mesh, THREE, options.timeout)?;
    testbed.create_app()?;

    let mut times = Vec::new();
    for number in 0..2000 {
        let spec = spec(&format!("s{number}"), 0, "app");
        let began = Instant::now();
        testbed.post("/services/create", &spec)?;
        times.push(began.elapsed().as_secs_f64() * 1000.0);
    }

    for (path, last) in [("the 200th", 200), ("the 2,000th", 2000)] {
        sheet.add(CREATE, Setup::Mesh, path, times[last - 50..last].to_vec());
    }
    sheet.compare("the 2,000th", "the 200th", 2.0);
    Ok(())
}
