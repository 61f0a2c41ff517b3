//! Generates the gRPC code from `proto/`.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    // protox compiles the schema in pure Rust, so that no protoc has to be installed.
    let dir = "../../../proto";
    let mut files = std::fs::read_dir(dir)?
        .map(|entry| Ok(entry?.path()))
        .collect::<std::io::Result<Vec<_>>>()?;
    files.retain(|path| path.extension().is_some_and(|extension| extension == "proto"));
    files.sort();
    println!("cargo:rerun-if-changed={dir}");
    let fds = protox::compile(&files, [dir])?;

    // Each endpoint option with its text for the audit log, so that a new option is audited without further code.
    let messages = fds.file.iter().flat_map(|file| &file.message_type);
    let change = messages.filter(|message| message.name() == "EndpointChange");
    let options = change.flat_map(|message| &message.field).map(|field| {
        let entry = match (field.proto3_optional(), field.r#type().as_str_name()) {
            (true, _) => r#"("NAME", change.NAME.as_ref().map(|value| format!("{value:?}"))),"#,
            (_, "TYPE_ENUM") => r#"("NAME", (change.NAME != 0).then(|| format!("{:?}", change.NAME()))),"#,
            _ => r#"("NAME", change.NAME.shown()),"#,
        };
        entry.replace("NAME", field.name())
    });
    let path = std::env::var("OUT_DIR")? + "/endpoint_options.rs";
    std::fs::write(path, format!("[{}]", options.collect::<String>()))?;

    // Types that were released without `#[non_exhaustive]`. The list must not grow.
    let exhaustive = Vec::from_iter(include_str!("exhaustive.txt").split_whitespace());
    let mut builder = tonic_prost_build::configure();
    for file in &fds.file {
        let names = file
            .message_type
            .iter()
            .map(|it| it.name())
            .chain(file.enum_type.iter().map(|it| it.name()));
        for name in names.filter(|name| !exhaustive.contains(name)) {
            builder = builder.type_attribute(format!(".lakebed.v1.{name}"), "#[non_exhaustive]");
        }
    }
    builder
        .bytes(".")
        .btree_map(".lakebed.v1.StatusLabels")
        .btree_map(".lakebed.v1.PlatformOfHost")
        .btree_map(".lakebed.v1.PlatformNeeds")
        .btree_map(".lakebed.v1.ReaderGroup")
        .skip_debug([".lakebed.v1.FollowerSource"])
        .btree_map(".lakebed.v1.TimelineInventory")
        .btree_map(".lakebed.v1.LayerInventory")
        .extern_path(".lakebed.v1.StreamEnd", "::lakebed_transport::frame::StreamEnd")
        .compile_fds(fds)?;
    Ok(())
}
