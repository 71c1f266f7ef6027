//! Where the output of real tasks goes.

use std::{
    io::{BufRead as _, BufReader},
    net::TcpListener,
};

use mesh_types::container::LogDriver;

use super::*;

fn logged(script: &str, name: &str, options: &[(&str, &str)]) -> Fixture {
    let mut fixture = Fixture::sh(script);
    let options = options.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect();
    fixture.task.spec.container.log = Some(LogDriver { name: name.to_owned(), options });
    fixture
}

pub(super) async fn output_is_logged() {
    let fixture = Fixture::sh("echo out; echo err >&2; printf 'no newline'");
    fixture.start().await;
    fixture.code().await;
    let [_, log] = fixture.executor.logs(fixture.id());
    let text = fs::read_to_string(log).unwrap();
    let entries: Vec<serde_json::Value> =
        text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let has = |stream: &str, log: &str| {
        entries.iter().any(|entry| entry["stream"] == stream && entry["log"] == log)
    };
    assert!(has("stdout", "out\n") && has("stderr", "err\n") && has("stdout", "no newline"));
    assert!(entries.iter().all(|entry| entry["time"].as_str().unwrap().ends_with('Z')));
    fixture.end().await;

    // Another process writes these files. They must be complete when the task has ended.
    let fixture = logged("seq 1 20000; printf end", "json-file", &[("mode", "non-blocking")]);
    let output = fixture.run().await;
    assert!(output.lines().count() == 20_001 && output.ends_with("20000\nend"));
    fixture.end().await;

    // The task writes far more than its log files hold. It must not block, the files must stay
    // within their limit, and they must keep the last lines.
    let mut fixture = Fixture::sh("seq 1 200000");
    let limits = ExecutorConfig { log_bytes_max: 100_000, ..config(&fixture.dir) };
    fixture.executor = runtimes(limits);
    let output = fixture.run().await;
    assert!(output.ends_with("200000\n"));
    for path in fixture.executor.logs(fixture.id()) {
        assert!(fs::metadata(path).unwrap().len() <= 100_000);
    }
    fixture.end().await;
}

/// The task ends before the log server reads anything. The server must still get every line.
pub(super) async fn a_log_server_gets_all_of_the_output() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = format!("tcp://{}", listener.local_addr().unwrap());
    let options = [("syslog-address", &*address), ("tag", "{{.ID}}/{{.FullID}}/{{.Name}}")];
    let fixture = logged("seq 1 500; echo end >&2", "syslog", &options);
    let output = fixture.run().await;
    assert!(output.starts_with("1\n2\n") && output.ends_with("end\n"), "{output}");
    let lines: Vec<String> = tokio::task::spawn_blocking(move || {
        let lines = BufReader::new(listener.accept().unwrap().0).lines();
        lines.map(Result::unwrap).take(501).collect()
    })
    .await
    .unwrap();
    let id = fixture.id().container_id();
    let tag = format!(" {}/{id}/web.1.x[", &id[..12]);
    assert!(lines[0].contains(&tag) && lines[0].ends_with("]: 1"), "{}", lines[0]);
    assert!(lines[499].ends_with("]: 500") && lines[500].ends_with("]: end"), "{lines:?}");
    fixture.end().await;
}

pub(super) async fn a_dead_log_server_does_not_block_the_task() {
    let closed = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let address = format!("tcp://{closed}");
    let options = [("gelf-address", &*address), ("max-buffer-size", "32k")];
    let fixture = logged("seq 1 20000", "gelf", &options);
    let output = fixture.run().await;
    assert!(output.ends_with("20000\n"), "the local log has all output");
    assert!(output.contains("[mesh: the log server is slow or out of reach"));
    fixture.end().await;
}

pub(super) async fn the_none_driver_leaves_a_notice() {
    let fixture = logged("echo hello", "none", &[]);
    let output = fixture.run().await;
    assert_eq!(output, "[mesh: the log driver is none: no output is kept here]\n");
    fixture.end().await;
    let wrong = logged("true", "splunk", &[]);
    let error = wrong.executor.prepare(&wrong.task, &wrong.context).await.unwrap_err();
    assert!(error.to_string().contains("no log driver `splunk`"), "{error}");
    wrong.end().await;
}
