//! `meshctl dashboard`: a live, read-only web page of the cluster.
//!
//! `server` accepts requests, `guard` decides which are answered, `cache` limits how often the
//! daemon is asked, and `views` builds what the page in `page/` shows.

mod assets;
mod cache;
mod guard;
mod server;
#[cfg(test)]
mod tests;
mod views;

use std::net::Ipv4Addr;

use anyhow::{Context as _, Result};
use clap::Args;
use mesh_api::Info;
use tokio::net::TcpListener;

use crate::{
    client::Client,
    output::{note, print_line},
};

/// Serve a web page with a live map of the services, the nodes and the warnings
///
/// The page is read-only, and is served on 127.0.0.1 until you interrupt the command. Open the
/// printed address, which contains a token. From another machine, forward the port with `ssh -L`.
#[derive(Debug, Args)]
pub(crate) struct DashboardArgs {
    /// The port to listen on, at 127.0.0.1 [default: any free port]
    #[arg(short, long, value_name = "PORT")]
    port: Option<u16>,
}

pub(crate) async fn run(client: &Client, args: DashboardArgs) -> Result<()> {
    // Call the daemon before serving, so that a wrong socket or a missing permission is reported in
    // the terminal rather than in the browser.
    let info: Info = client.get("/info").await?;
    let port = args.port.unwrap_or(0);
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port))
        .await
        .with_context(|| format!("cannot listen on 127.0.0.1:{port} (--port chooses another)"))?;
    let token = guard::Token::random();
    // Put the token in the URL fragment. Browsers do not send fragments, so it never appears in a
    // request line.
    print_line(format!("http://{}/#token={token}", listener.local_addr()?))?;
    note(format!(
        "Open this address to see the cluster of node {}. Press Ctrl-C to stop.",
        info.name
    ));
    server::serve(listener, client.clone(), token).await;
    Ok(())
}
