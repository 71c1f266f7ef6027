//! Tests an external CA: a real CFSSL server, on the lab's client machine, signs the nodes'
//! certificates.

use std::{
    fs,
    path::Path,
    process::{Child, Stdio},
};

use anyhow::{Result, ensure};
use serde_json::json;

use super::group;
use crate::cluster::{Cluster, SOON, eventually};

group!("external-ca": cfssl_signs_until_the_managers_take_over_again);

const SERVER: &str = "https://198.51.100.7:8888";
const CERTIFICATES: &str = "new='openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256'
    $new -nodes -days 800 -subj /CN=Outside -out ca.crt -keyout ca.key
    $new -nodes -subj /CN=server -CA ca.crt -CAkey ca.key -out tls.crt -keyout tls.key \
        -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:198.51.100.7";
const SERVE: &str = "exec cfssl serve -address 198.51.100.7 -ca ca.crt -ca-key ca.key \
    -config config.json -tls-cert tls.crt -tls-key tls.key";

/// Kills the server process when dropped.
struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

fn cfssl_signs_until_the_managers_take_over_again(c: &Cluster) -> Result<()> {
    let dir = c.lab.places().state_dir("w1").join("cfssl");
    fs::create_dir_all(&dir)?;
    let config = json!({"signing": {
        "default": {"expiry": "24h", "usages": ["digital signature", "server auth", "client auth"]},
        "profiles": {
            "CA": {"expiry": "24h", "usages": ["cert sign"], "ca_constraint": {"is_ca": true}},
        },
    }});
    fs::write(dir.join("config.json"), config.to_string())?;
    let in_dir = |script| format!("cd {}; {script}", dir.display());
    c.on("client", &["sh", "-ec", &in_dir(CERTIFICATES)])?.ok()?;
    let rotate = format!(
        "swarm ca --rotate --ca-cert {}/ca.crt --external-ca protocol=cfssl,url={SERVER}",
        dir.display()
    );
    c.meshctl("m1", &rotate)?.refused(&[SERVER, "refused"])?;
    let mut serve = c.lab.exec("client", &["sh", "-ec", &in_dir(SERVE)]);
    let _server = Server(serve.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?);
    eventually("the server", SOON, || c.meshctl("m1", &rotate)?.refused(&["the usual path"]))?;

    a_cluster_is_created_with_the_external_ca(c, &dir)?;
    let issuer = || issuer(c, "w2");
    c.docker("m1", &format!("{rotate}/api/v1/cfssl/sign"))?.ok()?;
    ensure!(issuer()?.contains("Outside"), "{}", issuer()?);
    c.meshctl("m2", "swarm ca --rotate")?.ok()?;
    ensure!(issuer()?.contains("swarm-ca"), "{}", issuer()?);
    let swarm = c.api("GET", "/swarm")?;
    ensure!(swarm["Spec"]["CAConfig"]["ExternalCAs"].is_null(), "{swarm}");
    Ok(())
}

fn issuer(c: &Cluster, node: &str) -> Result<String> {
    let cert = c.lab.places().state_dir(node).join("identity/cert.pem").display().to_string();
    c.on(node, &["openssl", "x509", "-noout", "-issuer", "-in", &cert])?.ok()
}

/// Makes w2 leave, create its own cluster with the external CA, and then rejoin the lab's cluster.
fn a_cluster_is_created_with_the_external_ca(c: &Cluster, dir: &Path) -> Result<()> {
    c.meshctl("w2", "swarm leave")?.ok()?;
    c.meshctl("m1", "node rm --force w2")?.ok()?;
    let init =
        format!("swarm init --advertise-addr eth0 --external-ca protocol=cfssl,url={SERVER}");
    let root = format!("cacert={}/ca.crt", dir.display());
    c.docker("w2", &init)?.refused(&["cacert=FILE"])?;
    // This init fails because the URL lacks the signing path. It must leave no cluster behind, or
    // the next init would be refused.
    c.meshctl("w2", &format!("{init},{root}"))?.refused(&["the usual path"])?;
    c.docker("w2", &format!("{init}/api/v1/cfssl/sign,{root}"))?.ok()?;
    ensure!(issuer(c, "w2")?.contains("Outside"), "{}", issuer(c, "w2")?);
    let trusted = c.meshctl("w2", "swarm ca")?.ok()?;
    ensure!(trusted.trim() == fs::read_to_string(dir.join("ca.crt"))?.trim(), "{trusted}");
    c.meshctl("w2", "swarm leave --force")?.ok()?;
    let token = c.meshctl("m1", "swarm join-token -q worker")?.ok()?;
    c.meshctl("w2", &format!("swarm join --token {token} 192.0.2.11:2377"))?.ok()?;
    c.wait_node("m1", "w2", "Ready")
}
