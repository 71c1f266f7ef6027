//! Secrets and configs, as containers see them.

use std::{fs::File, io::Read};

use mesh_executor::TaskFile;
use mesh_types::container::{Mount, MountSource};

use super::{mounts::bind, *};

const SECRET: &str = "hunter2 is on no disk";

fn file(path: &str, mode: u32, data: &str) -> TaskFile {
    let data = data.as_bytes().to_vec().into();
    TaskFile { path: path.into(), uid: 1000, gid: 1001, mode, data }
}

/// The files below a directory that contain `text`.
fn files_containing(dir: &Path, text: &str) -> Vec<PathBuf> {
    let entries = match fs::read_dir(dir) {
        // A temporary directory may have been removed since its parent was read.
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Vec::new(),
        entries => entries.unwrap(),
    };

    let mut found = Vec::new();
    for entry in entries.flatten() {
        let (path, kind) = (entry.path(), entry.file_type().unwrap());
        if kind.is_dir() {
            found.extend(files_containing(&path, text));
        } else if kind.is_file() {
            let bytes = match fs::read(&path) {
                // A temporary file may have been renamed since the directory was read.
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
                read => read.unwrap(),
            };
            let mut parts = bytes.windows(text.len());
            found.extend(parts.any(|part| part == text.as_bytes()).then_some(path));
        }
    }
    found
}

pub(super) async fn secret_files_are_mounted_and_never_reach_a_disk() {
    let mut fixture = Fixture::container(&["/entry.sh", "sleep", "1000"]);
    fixture.context.files = vec![
        file("/run/secrets/key", 0o440, SECRET),
        file("/etc/app/x.conf", 0o444, "x=1"),
        file("/entry.sh", 0o755, "#!/bin/sh\nexec \"$@\"\n"),
    ];
    fixture.prepare().await;
    assert_eq!(files_containing(&fixture.dir, SECRET), Vec::<PathBuf>::new());
    let pid = fixture.executor.start(fixture.id()).await.unwrap();
    for (script, expected) in [
        ("cat /run/secrets/key", SECRET),
        ("cat /etc/app/x.conf", "x=1"),
        ("stat -c '%a %u %g' /run/secrets/key", "440 1000 1001\n"),
        ("grep -c '^tmpfs /run/secrets/key tmpfs ro,nosuid,nodev,relatime' /proc/mounts", "1\n"),
        ("su app -c 'cat /run/secrets/key'", SECRET),
    ] {
        assert_eq!(fixture.exec_output(script).await, expected, "{script}");
    }
    let written = fixture.exec_output("echo x >/run/secrets/key").await;
    assert!(written.contains("Read-only file system"), "{written}");
    assert_eq!(files_containing(&fixture.dir, SECRET), Vec::<PathBuf>::new());
    // A secret must be wiped when its task ends. Keep the file open while the task is killed: it
    // must then read as zeros.
    let mut open = File::open(format!("/proc/{pid}/root/run/secrets/key")).unwrap();
    fixture.executor.kill(fixture.id()).await.unwrap();
    fixture.code().await;
    let mut contents = Vec::new();
    open.read_to_end(&mut contents).unwrap();
    assert_eq!(contents, vec![0; SECRET.len()]);
    drop(open);
    fixture.end().await;
}

/// A container with bind mounts is created only at its start, which may be long after `prepare`.
/// Its shim must still read the secret files at once, so that they wait in memory that cannot be
/// swapped out.
pub(super) async fn the_shim_reads_secret_files_before_the_start() {
    let mut fixture = Fixture::container(&["cat", "/run/secrets/key"]);
    fixture.task.spec.container.mounts = vec![bind(&fixture.dir, "/host")];
    fixture.context.files = vec![file("/run/secrets/key", 0o440, SECRET)];
    fixture.prepare().await;
    let shim = fixture.dir.join("tasks").join(fixture.id().to_string()).join("shim.pid");
    let input = format!("/proc/{}/fd/0", fs::read_to_string(shim).unwrap());
    until("the shim to read the files", || {
        fs::read_link(&input).unwrap() == Path::new("/dev/null")
    })
    .await;
    fixture.executor.start(fixture.id()).await.unwrap();
    fixture.code().await;
    assert_eq!(fixture.output(), SECRET);
    fixture.end().await;
}

pub(super) async fn a_secret_file_in_a_read_only_mount_is_a_start_error() {
    let mut fixture = Fixture::container(&["true"]);
    let source = fixture.dir.join("conf");
    fs::create_dir(&source).unwrap();
    fixture.task.spec.container.mounts = vec![Mount { read_only: true, ..bind(&source, "/conf") }];
    fixture.context.files = vec![file("/conf/app", 0o444, "x=1")];
    let message = start_error(&fixture).await;
    assert!(message.ends_with("\"/conf/app\": read-only file system"), "{message}");
    fixture.end().await;
}

pub(super) async fn secret_files_may_target_dangling_links() {
    let mut fixture =
        Fixture::container(&["cat", "/etc/site", "/srv/site/conf", "/sites/more", "/srv/more"]);
    fixture.context.files =
        vec![file("/etc/site", 0o444, "x=1\n"), file("/sites/more", 0o444, "y=1\n")];
    assert_eq!(fixture.run().await, "x=1\nx=1\ny=1\ny=1\n");
    fixture.end().await;
}

pub(super) async fn secret_files_cover_image_and_volume_files() {
    let mut fixture = Fixture::container(&["sh", "-c", "cat /etc/passwd /data/conf; ls /data"]);
    let source = MountSource::Volume {
        name: Some("data".into()),
        no_copy: false,
        subpath: None,
        driver: None,
        options: Default::default(),
        labels: Default::default(),
    };
    let mount = Mount { target: "/data".into(), read_only: false, source };
    fixture.task.spec.container.mounts = vec![mount];
    let large = "y".repeat(900_000) + "\n";
    fixture.context.files = vec![
        file("/etc/passwd", 0o444, "root:x:0:0::/:/bin/sh\n"),
        file("/data/conf", 0o444, &large),
    ];
    let output = fixture.run().await;
    assert!(output.starts_with("root:x:0:0::/:/bin/sh\nyyy"), "{}", &output[..40]);
    assert!(output.ends_with("y\nconf\n") && output.len() > large.len(), "{}", output.len());
    fixture.end().await;
}
