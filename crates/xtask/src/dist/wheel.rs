//! The Python wheel: the binary as a script, which pip puts on the path, and the module in `deploy/python`.

use super::tree::{DATA, EXECUTABLE, files, sha256};
use super::{Job, LICENSE, SUMMARY, VERSION};
use crate::process::{Failure, read_file};

/// Writes the wheel and returns its name.
pub(super) fn build(job: &Job) -> Result<String, Failure> {
    let tree = job.tree("wheel")?;
    let tag = format!("py3-none-{}", job.platform.manylinux());
    let info = format!("keypact-{VERSION}.dist-info");
    tree.copy(format!("keypact-{VERSION}.data/scripts/keypact"), EXECUTABLE, &job.binary)?;
    for name in ["keypact/__init__.py", "keypact/__main__.py", "keypact/py.typed"] {
        tree.copy(name, DATA, &job.source(format!("deploy/python/{name}")))?;
    }
    job.notices.add_to(&tree, &format!("{info}/licenses"))?;
    tree.write(&format!("{info}/METADATA"), DATA, metadata(job)?)?;
    let wheel = format!("Wheel-Version: 1.0\nGenerator: keypact-xtask\nRoot-Is-Purelib: false\nTag: {tag}\n");
    tree.write(&format!("{info}/WHEEL"), DATA, wheel)?;

    let mut record = String::new();
    for file in files(tree.root())? {
        let sum = sha256(&tree.path(&file))?;
        record.push_str(&format!("{},sha256={},{}\n", file.display(), sum.base64(), sum.size_bytes));
    }
    tree.write(&format!("{info}/RECORD"), DATA, format!("{record}{info}/RECORD,,\n"))?;

    job.set_times(&tree)?;
    let name = format!("keypact-{VERSION}-{tag}.whl");
    // `-X` omits owners and access times. Sorting puts the metadata last, as the format recommends.
    job.tool("zip")
        .directory(tree.root())
        .arguments(["--quiet", "-X", &format!("-{}", job.compression)])
        .argument(job.path(&name))
        .arguments(files(tree.root())?)
        .run()?;
    Ok(name)
}

fn metadata(job: &Job) -> Result<String, Failure> {
    let licenses =
        job.notices.names().map(|name| format!("License-File: {name}\n")).collect::<Vec<_>>().concat();
    let readme = read_file(&job.source("README.md"))?;
    Ok(format!(
        "\
Metadata-Version: 2.4
Name: keypact
Version: {VERSION}
Summary: {SUMMARY}
License-Expression: {LICENSE}
{licenses}Requires-Python: >=3.9
Description-Content-Type: text/markdown

{readme}"
    ))
}
