//! The daemon's process: its runtime, its listening sockets, and the signals that stop it.

use std::{fs, sync::Arc, time::Duration};

use anyhow::{Context, Result};
use mesh_executor::persist::stall::wait_for_writers_within;
use mesh_image::ProxyUrl;
use mesh_server::{Limits, metrics};
use tokio::signal::unix::{SignalKind, signal};

use crate::{
    installation, log, memory,
    node::{LoginListener, Node, RemoteApi, TaskApi, ZoneServer},
    options::Options,
    service, shutdown, threads,
};

/// How long a daemon that stops waits for the writes that a slow disk has delayed.
const LAST_WRITES_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs the daemon until it is told to stop. `version` is what it reports as its own.
///
/// This function is neither async nor generic. A caller in another crate would otherwise compile
/// the daemon's futures, and all that they call, a second time.
///
/// # Errors
/// When the daemon cannot start, or its API's socket fails.
pub fn run(options: Options, version: &str) -> Result<()> {
    log::start(&options.log, options.log_format);
    anyhow::ensure!(
        nix::unistd::geteuid().is_root(),
        "meshd creates namespaces, links and BPF programs: run it as root"
    );
    if options.http_proxy.iter().chain(&options.https_proxy).any(ProxyUrl::is_ignored) {
        tracing::warn!(
            "meshd cannot use the SOCKS proxy in its environment, and pulls images directly: set \
             `https_proxy` to an HTTP proxy, or to \"\" to end this warning"
        );
    }
    // A core dump would contain the tasks' secrets and the cluster's keys.
    nix::sys::prctl::set_dumpable(false).context("disabling core dumps")?;
    // Fix the umask, so that the modes of containers' files do not depend on how meshd was started.
    nix::sys::stat::umask(nix::sys::stat::Mode::from_bits_truncate(0o022));
    service::raise_descriptor_limit();
    if let Err(error) = mesh_executor::oom_score::protect() {
        tracing::warn!(
            %error,
            "cannot lower the OOM score, so the kernel may kill mesh before a task when memory \
             runs out: give meshd CAP_SYS_RESOURCE, or limit the tasks' memory"
        );
    }
    memory::configure_allocator();
    threads::start().context("starting the runtime")?.block_on(serve(options, version))
}

async fn serve(mut options: Options, version: &str) -> Result<()> {
    installation::resolve(&mut options)?;
    let group = service::socket_group(options.socket_group.as_deref())?;
    let listener = service::listen(&options.socket, group)?;
    let socket = options.socket.clone();
    let task_api = TaskApi::bind(&socket)?;
    let metrics = match options.metrics_addr {
        Some(address) => Some(metrics::listen(address).await?),
        None => None,
    };
    let remote = match options.api_addr {
        Some(address) => Some(RemoteApi::bind(address).await?),
        None => None,
    };
    let login = match options.login_addr {
        Some(address) => Some(LoginListener::bind(address).await?),
        None => None,
    };
    let zone = ZoneServer::bind(&options)?;
    let node = Node::start(options, version).await?;
    zone.map_or(Ok(()), |server| server.start(Arc::downgrade(&node)))?;
    let remote = remote.map(|listener| tokio::spawn(listener.serve(Arc::clone(&node))));
    let login = login.map(|listener| tokio::spawn(listener.serve(Arc::clone(&node))));
    if let Some(listener) = metrics {
        tokio::spawn(metrics::serve(listener, Arc::clone(&node) as _));
    }
    let (mut term, mut int) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    let mut power = signal(SignalKind::from_raw(shutdown::SIGNAL as i32))?;
    tracing::info!(socket = %socket.display(), version, "serving");
    tokio::spawn(log::report_suppressed());
    service::notify("READY=1");
    let (mut must_restart, mut drained) = (false, false);
    let shut_down = async {
        power.recv().await;
        node.shut_down().await;
    };
    tokio::select! {
        served = mesh_server::serve(listener, Limits::default(), Arc::clone(&node) as _) => {
            served.context("serving the API")?;
        }
        () = task_api.serve(Arc::clone(&node)) => {}
        () = mesh_server::volume_copies::keep_searching(Arc::clone(&node) as _) => {}
        reason = node.must_restart() => {
            tracing::error!(reason, "restarting the daemon to apply a change");
            must_restart = true;
        }
        () = shut_down => drained = true,
        _ = term.recv() => {}
        _ = int.recv() => {}
    }
    service::notify("STOPPING=1");
    for listener in [remote, login].into_iter().flatten() {
        listener.abort();
    }
    if drained {
        tracing::info!("stopping; the node is ready for the machine's shutdown");
    } else {
        // Only the daemon stops. Tasks and the resolver keep running, and the kernel keeps
        // forwarding packets.
        tracing::info!("stopping; tasks and traffic continue");
    }
    node.stop().await;
    wait_for_writers_within(LAST_WRITES_TIMEOUT);
    let _ = fs::remove_file(&socket);
    if must_restart {
        service::restart();
    }
    Ok(())
}
