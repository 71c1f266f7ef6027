//! Builds container images of real software from Debian 12's packages, so that the demo and the
//! labs need no external registry. Each image is an OCI layout below `target/images`, which
//! `skopeo` copies into a lab's registry.

use std::{
    fs,
    os::unix::fs::{PermissionsExt as _, symlink},
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};

use crate::{
    apt::{self, Suites},
    setup,
    shell::visible,
};

/// The directory of the OCI layouts. Each holds one image, `NAME:latest`.
pub(crate) const DIR: &str = "target/images";
/// The packages in every image: the directory tree, users, the C library and a shell.
const BASE: &[&str] = &["base-files", "base-passwd", "libc6", "libgcc-s1", "busybox-static"];
/// Commands that are links to busybox.
const COMMANDS: &str = "sh cat cp echo env grep head hostname id ip kill ls mkdir mount nslookup \
                        ping printf ps pwd rm sed sleep stat test touch true false wc wget";
const PATH: &str = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// An image, and what it is made of.
#[derive(Debug)]
struct Image {
    name: &'static str,
    /// The packages that the image has in addition to [`BASE`].
    packages: &'static [&'static str],
    /// Files that the packages' install scripts would create. Those scripts do not run here.
    files: &'static [(&'static str, &'static str)],
    /// Symbolic links, each as its path and its target.
    links: &'static [(&'static str, &'static str)],
    /// Arguments of `umoci config`.
    config: &'static [&'static str],
}

const IMAGES: &[Image] = &[
    Image { name: "busybox", packages: &[], files: &[], links: &[], config: &["--config.cmd=sh"] },
    Image {
        name: "nginx",
        // The entries from `curl` on are curl and its libraries, which health checks need.
        packages: &[
            "nginx",
            "nginx-common",
            "libcrypt1",
            "libpcre2-8-0",
            "libssl3",
            "zlib1g",
            "curl",
            "libbrotli1",
            "libcom-err2",
            "libcurl4",
            "libffi8",
            "libgmp10",
            "libgnutls30",
            "libgssapi-krb5-2",
            "libhogweed6",
            "libidn2-0",
            "libk5crypto3",
            "libkeyutils1",
            "libkrb5-3",
            "libkrb5support0",
            "libldap-2.5-0",
            "libnettle8",
            "libnghttp2-14",
            "libp11-kit0",
            "libpsl5",
            "librtmp1",
            "libsasl2-2",
            "libssh2-1",
            "libtasn1-6",
            "libunistring2",
            "libzstd1",
        ],
        files: &[(
            "etc/nginx/conf.d/default.conf",
            "server {\n    listen 80;\n    listen [::]:80;\n    root /usr/share/nginx/html;\n    \
             add_header X-Served-By $hostname;\n}\n",
        )],
        links: &[
            ("var/log/nginx/access.log", "/dev/stdout"),
            ("var/log/nginx/error.log", "/dev/stderr"),
        ],
        config: &[
            "--config.cmd=nginx",
            "--config.cmd=-g",
            "--config.cmd=daemon off;",
            "--config.exposedports=80/tcp",
            "--config.stopsignal=SIGQUIT",
        ],
    },
    Image {
        name: "redis",
        packages: &[
            "redis-tools",
            "redis-server",
            "libatomic1",
            "libcap2",
            "libgcrypt20",
            "libgpg-error0",
            "libjemalloc2",
            "liblz4-1",
            "liblzf1",
            "liblzma5",
            "libssl3",
            "libstdc++6",
            "libsystemd0",
            "libzstd1",
        ],
        files: &[],
        links: &[],
        config: &[
            "--config.cmd=redis-server",
            "--config.cmd=--protected-mode",
            "--config.cmd=no",
            "--config.exposedports=6379/tcp",
            "--config.workingdir=/data",
            "--config.volume=/data",
        ],
    },
    Image {
        name: "postgres",
        packages: &[
            "postgresql-15",
            "postgresql-client-15",
            "libaudit1",
            "libcap-ng0",
            "libcap2",
            "libcom-err2",
            "libffi8",
            "libgcrypt20",
            "libgmp10",
            "libgnutls30",
            "libgpg-error0",
            "libgssapi-krb5-2",
            "libhogweed6",
            "libicu72",
            "libidn2-0",
            "libk5crypto3",
            "libkeyutils1",
            "libkrb5-3",
            "libkrb5support0",
            "libldap-2.5-0",
            "liblz4-1",
            "liblzma5",
            "libnettle8",
            "libp11-kit0",
            "libpam0g",
            "libpq5",
            "libreadline8",
            "libsasl2-2",
            "libssl3",
            "libstdc++6",
            "libsystemd0",
            "libtasn1-6",
            "libtinfo6",
            "libunistring2",
            "libxml2",
            "libzstd1",
            "zlib1g",
        ],
        files: &[
            ("etc/passwd", "root:x:0:0::/root:/bin/sh\npostgres:x:999:999::/tmp:/bin/sh\n"),
            ("etc/group", "root:x:0:\npostgres:x:999:\n"),
            ("entry", POSTGRES),
        ],
        links: &[("usr/bin/psql", "/usr/lib/postgresql/15/bin/psql")],
        config: &[
            "--config.entrypoint=sh",
            "--config.entrypoint=/entry",
            "--config.exposedports=5432/tcp",
            "--config.stopsignal=SIGINT",
            "--config.volume=/var/lib/postgresql/data",
        ],
    },
];

/// The entry script of the postgres image. It creates the database if needed and serves it, without
/// a password unless `POSTGRES_PASSWORD_FILE` is set.
const POSTGRES: &str = r#"set -e
data=/var/lib/postgresql/data
bin=/usr/lib/postgresql/15/bin
if [ "$(busybox id -u)" = 0 ]; then
    busybox chown -R postgres "$data"
    busybox chmod 700 "$data"
    exec busybox su postgres -s /bin/sh -c 'exec sh /entry'
fi
if [ ! -s "$data/PG_VERSION" ]; then
    $bin/initdb -D "$data" --auth=trust --locale=C --encoding=UTF8 \
        ${POSTGRES_PASSWORD_FILE:+--pwfile "$POSTGRES_PASSWORD_FILE"}
    method=${POSTGRES_PASSWORD_FILE:+scram-sha-256}
    echo "host all all all ${method:-trust}" >>"$data/pg_hba.conf"
fi
exec $bin/postgres -D "$data" -c listen_addresses='*' -k /tmp -c jit=off
"#;

/// Directories that are left out of the images, because no program there reads them.
const DROPPED: &[&str] =
    &["usr/share/doc", "usr/share/locale", "usr/share/man", "usr/lib/postgresql/15/lib/bitcode"];

/// Builds the images that are missing, or whose recipe has changed.
pub(crate) fn make() -> Result<()> {
    apt::require_apt()?;
    setup::install(setup::IMAGES)?;
    let _lock = xtask::cache::share(DIR)?;

    let outdated = Vec::from_iter(IMAGES.iter().filter(|image| !image.is_built()));
    if outdated.is_empty() {
        return Ok(());
    }

    let suites = Suites::pinned("target/image-packages")?;
    for image in outdated {
        image.make(&suites).with_context(|| format!("image {}", image.name))?;
    }
    suites.remove()
}

impl Image {
    fn layout(&self) -> PathBuf {
        Path::new(DIR).join(self.name)
    }

    fn inputs(&self) -> String {
        format!("{self:?} {BASE:?} {COMMANDS} {DROPPED:?}")
    }

    fn is_built(&self) -> bool {
        let recipe = self.layout().with_extension("recipe");
        fs::read_to_string(recipe).is_ok_and(|last| last == self.inputs())
    }

    fn make(&self, suites: &Suites) -> Result<()> {
        let layout = self.layout();
        let recipe = layout.with_extension("recipe");

        println!("building the image {}", self.name);
        // An interrupted build must not pass for the image of the old recipe.
        let _ = fs::remove_file(&recipe);
        let work = layout.with_extension("work");
        for old in [&layout, &work] {
            if old.exists() {
                fs::remove_dir_all(old).with_context(|| format!("remove {}", old.display()))?;
            }
        }
        let root = work.join("root");
        fs::create_dir_all(&root)?;
        suites.download(&[BASE, self.packages].concat(), &work)?;
        self.fill(&work, &root)?;
        pack(&layout, &work.join("bundle"), &root, self.config)?;
        fs::remove_dir_all(&work)?;
        fs::write(&recipe, self.inputs()).with_context(|| format!("write {}", recipe.display()))
    }

    /// Builds the image's file system in `root`, from the packages in `work`.
    fn fill(&self, work: &Path, root: &Path) -> Result<()> {
        for entry in fs::read_dir(work)? {
            let path = entry?.path();
            if path.extension().is_some_and(|extension| extension == "deb") {
                visible(Command::new("dpkg-deb").arg("-x").arg(path).arg(root))?;
            }
        }
        for path in DROPPED.iter().map(|path| root.join(path)).filter(|path| path.exists()) {
            fs::remove_dir_all(&path).with_context(|| format!("remove {}", path.display()))?;
        }
        for (file, of) in [("etc/passwd", "passwd.master"), ("etc/group", "group.master")] {
            fs::copy(root.join("usr/share/base-passwd").join(of), root.join(file))?;
        }
        for command in COMMANDS.split_whitespace() {
            symlink("/bin/busybox", root.join("bin").join(command))?;
        }
        for (path, text) in self.files {
            write_below(root, path, |path| fs::write(path, text))?;
        }
        for (path, target) in self.links {
            write_below(root, path, |path| symlink(target, path))?;
        }
        Ok(fs::set_permissions(root.join("tmp"), fs::Permissions::from_mode(0o1777))?)
    }
}

fn write_below(
    root: &Path,
    path: &str,
    write: impl FnOnce(PathBuf) -> std::io::Result<()>,
) -> Result<()> {
    let path = root.join(path);
    fs::create_dir_all(path.parent().context("a path in the image")?)?;
    write(path.clone()).with_context(|| format!("write {}", path.display()))
}

/// Packs the tree below `root` into an image with a single layer.
fn pack(layout: &Path, bundle: &Path, root: &Path, config: &[&str]) -> Result<()> {
    let image = format!("{}:latest", layout.display());
    let umoci = |args: &[&str]| visible(Command::new("umoci").args(["--log=error"]).args(args));
    umoci(&["init", "--layout", &layout.display().to_string()])?;
    umoci(&["new", "--image", &image])?;
    let bundle = bundle.display().to_string();
    umoci(&["unpack", "--image", &image, &bundle])?;
    visible(Command::new("cp").arg("-a").arg(root.join(".")).arg(format!("{bundle}/rootfs")))?;
    umoci(&["repack", "--image", &image, &bundle])?;
    let path = format!("--config.env={PATH}");
    umoci(&[&["config", "--image", &image, &path], config].concat())?;
    ensure!(layout.join("index.json").exists(), "umoci left no {}", layout.display());
    Ok(())
}
