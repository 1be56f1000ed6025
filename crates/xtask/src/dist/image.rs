//! The container image: an OCI image layout in a tar file, with the `manifest.json` that Docker's own format adds.
//!
//! Its one layer has the binary, BusyBox, `redis-cli`, and the libraries and certificates of this machine's Debian packages. It runs as the image
//! of `deploy/Dockerfile` does.

use std::path::Path;

use serde_json::{Value, json};

use super::tree::{DATA, EXECUTABLE, Tree, files, sha256};
use super::{Job, LICENSE, SUMMARY, VERSION, find_program};
use crate::process::{Failure, read_file, write_file};

/// The public authorities. The system's bundle may also have private ones.
pub(super) const AUTHORITIES: &str = "/usr/share/ca-certificates/mozilla";
/// The packages from which the image has files.
const DEBIAN_PACKAGES: &str = "busybox ca-certificates libatomic1 libc6 libcap2 libgcc-s1 libgcrypt20 libgpg-error0 libjemalloc2 \
    liblz4-1 liblzf1 liblzma5 libssl3 libstdc++6 libsystemd0 libzstd1 redis-tools";
/// Debian's, whichever one the path has. Health checks call it.
pub(super) const REDIS_CLI: &str = "/usr/bin/redis-cli";
/// The user and group that the Helm chart names.
const USER: u32 = 10001;
const MEDIA_TYPE: &str = "application/vnd.oci.image";

/// Writes the image and returns its name.
pub(super) fn build(job: &Job) -> Result<String, Failure> {
    let root = file_system(job)?;
    let layer = job.path("layer.tar");
    job.tar(&root, &layer, 0).arguments(["--create", "--anchored", "--exclude=./data", "."]).run()?;
    job.tar(&root, &layer, USER).arguments(["--append", "./data"]).run()?;
    let config = config(job, &sha256(&layer)?.hex())?;
    job.gzip(&[layer])?;

    let layout = job.tree("layout")?;
    let (layer, layer_path) = add_blob(&layout, "layer.v1.tar+gzip", &job.path("layer.tar.gz"))?;
    let (config, config_path) = add_json(job, &layout, "config.v1+json", &config)?;
    let manifest = json!({
        "schemaVersion": 2,
        "mediaType": format!("{MEDIA_TYPE}.manifest.v1+json"),
        "config": config,
        "layers": [layer],
    });
    let (mut manifest, _) = add_json(job, &layout, "manifest.v1+json", &manifest)?;
    manifest["platform"] = json!({"architecture": job.platform.architecture.debian, "os": "linux"});
    manifest["annotations"] = json!({
        "io.containerd.image.name": format!("docker.io/library/keypact:{VERSION}"),
        "org.opencontainers.image.ref.name": VERSION,
    });
    let index = json!({"schemaVersion": 2, "mediaType": format!("{MEDIA_TYPE}.index.v1+json"), "manifests": [manifest]});
    let docker =
        json!([{"Config": config_path, "RepoTags": [format!("keypact:{VERSION}")], "Layers": [layer_path]}]);
    let documents = [
        ("index.json", index),
        ("manifest.json", docker),
        ("oci-layout", json!({"imageLayoutVersion": "1.0.0"})),
    ];
    for (name, document) in &documents {
        layout.write(name, DATA, document.to_string())?;
    }

    let name = format!("keypact-{VERSION}-{}.oci.tar", job.platform.architecture.linux);
    let tar = job.tar(&layout, &job.path(&name), 0).arguments(["--create", "blobs"]);
    tar.arguments(documents.map(|(name, _)| name)).run()?;
    Ok(name)
}

fn config(job: &Job, layer_hash: &str) -> Result<Value, Failure> {
    let date = job.tool("date").arguments([&format!("--date=@{}", job.epoch_s), "+%FT%TZ"]).output()?;
    Ok(json!({
        "created": date.trim(),
        "architecture": job.platform.architecture.debian,
        "os": "linux",
        "config": {
            "User": format!("{USER}:{USER}"),
            "Env": ["PATH=/usr/local/bin:/bin"],
            "Entrypoint": ["keypact-entrypoint"],
            "Cmd": [],
            "WorkingDir": "/data",
            "Volumes": {"/data": {}},
            "ExposedPorts": {"6379/tcp": {}, "7001/tcp": {}, "7101/tcp": {}, "7201/tcp": {}},
            "Labels": {
                "org.opencontainers.image.title": "Keypact",
                "org.opencontainers.image.description": SUMMARY,
                "org.opencontainers.image.version": VERSION,
                "org.opencontainers.image.licenses": LICENSE,
            },
        },
        "rootfs": {"type": "layers", "diff_ids": [format!("sha256:{layer_hash}")]},
        "history": [{"created": date.trim(), "created_by": "cargo xtask dist"}],
    }))
}

/// Stores a file under its hash. Returns its descriptor and its path in the layout.
fn add_blob(layout: &Tree, kind: &str, file: &Path) -> Result<(Value, String), Failure> {
    let sum = sha256(file)?;
    let (path, digest) = (format!("blobs/sha256/{}", sum.hex()), format!("sha256:{}", sum.hex()));
    layout.copy(&path, DATA, file)?;
    Ok((json!({"mediaType": format!("{MEDIA_TYPE}.{kind}"), "digest": digest, "size": sum.size_bytes}), path))
}

fn add_json(job: &Job, layout: &Tree, kind: &str, document: &Value) -> Result<(Value, String), Failure> {
    let file = job.path(kind);
    write_file(&file, &document.to_string())?;
    add_blob(layout, kind, &file)
}

fn file_system(job: &Job) -> Result<Tree, Failure> {
    let root = job.tree("image")?;
    add_program(job, &root, "usr/local/bin/keypact", &job.binary)?;
    root.copy("usr/local/bin/keypact-entrypoint", EXECUTABLE, &job.source("deploy/entrypoint.sh"))?;
    add_program(job, &root, "usr/local/bin/redis-cli", Path::new(REDIS_CLI))?;
    for (name, target) in
        [("redis-server", "keypact"), ("valkey-server", "keypact"), ("valkey-cli", "redis-cli")]
    {
        root.link(&format!("usr/local/bin/{name}"), target)?;
    }
    let busybox = find_program("busybox").ok_or_else(|| Failure::found("busybox is missing"))?;
    add_program(job, &root, "bin/busybox", &busybox)?;
    for applet in job.tool("busybox").argument("--list").output()?.lines().filter(|name| *name != "busybox") {
        root.link(&format!("bin/{applet}"), "busybox")?;
    }
    let authorities = Path::new(AUTHORITIES);
    let bundle: Result<Vec<_>, _> =
        files(authorities)?.iter().map(|name| read_file(&authorities.join(name))).collect();
    root.write("etc/ssl/certs/ca-certificates.crt", DATA, bundle?.join("\n"))?;
    let users = format!("root:x:0:0::/:/bin/sh\nkeypact:x:{USER}:{USER}::/data:/bin/sh\n");
    root.write("etc/passwd", DATA, users)?;
    root.write("etc/group", DATA, format!("root:x:0:\nkeypact:x:{USER}:\n"))?;
    root.write("etc/nsswitch.conf", DATA, "passwd: files\ngroup: files\nhosts: files dns\n")?;
    for name in ["data", "dev", "proc", "sys"] {
        root.directory(name, EXECUTABLE)?;
    }
    root.directory("tmp", 0o1777)?;
    add_provenance(job, &root)?;
    Ok(root)
}

/// Adds a program, and its loader and libraries at the paths that they have here.
fn add_program(job: &Job, root: &Tree, name: &str, program: &Path) -> Result<(), Failure> {
    root.copy(name, EXECUTABLE, program)?;
    // `ldd` fails for a static program, which needs nothing.
    let libraries = job.tool("ldd").argument(program).keep()?.stdout;
    for library in libraries.split_whitespace().filter_map(|word| word.strip_prefix('/')) {
        root.copy(library, EXECUTABLE, &Path::new("/").join(library))?;
    }
    Ok(())
}

/// Adds the licences, and the packages' versions where vulnerability scanners look for them.
fn add_provenance(job: &Job, root: &Tree) -> Result<(), Failure> {
    job.notices.add_to(root, "usr/share/doc/keypact")?;
    root.copy("etc/os-release", DATA, Path::new("/etc/os-release"))?;
    root.copy_directory("usr/share/common-licenses", Path::new("/usr/share/common-licenses"))?;
    let native = job.platform.architecture.debian;
    for package in DEBIAN_PACKAGES.split_whitespace() {
        let copyright = format!("usr/share/doc/{package}/copyright");
        root.copy(&copyright, DATA, &Path::new("/").join(&copyright))?;
        // A library may be installed for several architectures.
        let name =
            if package.starts_with("lib") { format!("{package}:{native}") } else { package.to_owned() };
        let status = job.tool("dpkg-query").arguments(["--status", &name]).output()?;
        root.write(&format!("var/lib/dpkg/status.d/{package}"), DATA, status)?;
    }
    Ok(())
}
