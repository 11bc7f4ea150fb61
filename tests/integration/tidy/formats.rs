//! Detects changes to the types that nodes store and exchange. Postcard encodes fields and variants
//! by position, so such a change passes every test in which all nodes have the same binary. So does
//! a change to a row's key, a setting's tag, a name in a backup, or a hash.

use std::collections::BTreeSet;
use std::path::Path;
use syn::spanned::Spanned;
use syn::{Attribute, Field, Fields, Item, ItemConst, ItemMacro};

const CRATES: [&str; 9] =
    ["base", "broker", "metadata", "net", "node", "protocol", "replication", "security", "store"];
const SNAPSHOT: &str = "tests/integration/tidy/formats.txt";
/// Defines the chunks of a backup file.
const BACKUP_FILE: &str = "src/cli/backup/file.rs";
/// The type aliases that occur in serialized types.
const ALIASES: [&str; 20] = [
    "CopyPath",
    "DeadLetterState",
    "DeadLetterStates",
    "Digests",
    "Failures",
    "Grants",
    "GroupListing",
    "IncarnationRanges",
    "KeyVersion",
    "OrderKey",
    "Permissions",
    "Plaintext",
    "Position",
    "ReaderProgress",
    "Reasons",
    "RecordEntry",
    "SegmentNumber",
    "SetFingerprint",
    "Settings",
    "StoreId",
];

fn text(node: &impl Spanned) -> String {
    node.span().source_text().unwrap().split_whitespace().collect::<Vec<_>>().join(" ")
}

fn attributes(attributes: &[Attribute], name: &str) -> String {
    attributes.iter().filter(|it| it.path().is_ident(name)).map(|it| text(it) + " ").collect()
}

fn describe_fields(attrs: &[Attribute], fields: &Fields) -> String {
    let describe = |field: &Field| {
        let name = field.ident.as_ref().map_or(String::new(), |name| format!("{name}: "));
        attributes(&field.attrs, "serde") + &name + &text(&field.ty)
    };
    let is_encoded = |field: &&Field| !attributes(&field.attrs, "serde").contains("(skip)");
    let fields: Vec<String> = fields.iter().filter(is_encoded).map(describe).collect();
    format!("{}({})", attributes(attrs, "serde"), fields.join(", "))
}

/// Returns whether a constant is part of a row, a datagram or a cursor, or is a gossip key or the
/// kind of a call.
fn is_format_constant(item: &ItemConst) -> bool {
    let name = item.ident.to_string();
    let ty = text(&item.ty);

    match ty.as_str() {
        "&[u8]" => true,
        "&str" => name.ends_with("_KEY"),
        "u16" => name.ends_with("_CALL"),
        _ => ty.starts_with("[Kind;"),
    }
}

/// Returns a line for each struct in a call of `exported!`. Backups contain the names of the fields.
fn describe_exported(item: &ItemMacro) -> Vec<String> {
    let source = item.span().source_text().unwrap();
    let code: Vec<&str> =
        source.lines().map(str::trim).filter(|it| !it.starts_with("//")).collect();
    let to_line = |rest: &str| format!("exported {}}}", rest.split_once('}').unwrap().0);
    code.join(" ").split("pub struct ").skip(1).map(to_line).collect()
}

/// Returns a line for the required fields in a call of `record!`, and one for each optional field.
fn describe_record(item: &ItemMacro) -> Vec<String> {
    let source = item.span().source_text().unwrap();
    let mut lines = source.lines().map(str::trim).filter(|line| !line.starts_with("//"));
    let declaration = lines.find_map(|line| line.strip_prefix("pub struct ")).unwrap();
    let name = declaration.split(' ').next().unwrap();

    let required: Vec<&str> = lines.by_ref().take_while(|line| *line != "}").collect();
    let mut described = vec![format!("{name} ({})", required.join(" ").trim_end_matches(','))];

    // The field of the invented level is never released.
    let optional = lines.filter_map(|line| line.strip_suffix(';'));
    let released = optional.filter(|field| !field.ends_with("TEST"));
    described.extend(released.map(|field| format!("{name} optional {field}")));
    described
}

/// Returns a line for each struct, enum variant, alias or constant that is part of a format.
fn describe(item: &Item) -> Vec<String> {
    let is_serialized = |attrs| attributes(attrs, "derive").contains("Serialize");
    match item {
        Item::Struct(it) if is_serialized(&it.attrs) => {
            vec![format!("{} {}", it.ident, describe_fields(&it.attrs, &it.fields))]
        }
        // The journal identifies a table by its position.
        Item::Enum(it) if is_serialized(&it.attrs) || it.ident == "Table" => {
            let variants = it.variants.iter().enumerate();
            let released = variants.filter(|(_, it)| attributes(&it.attrs, "cfg").is_empty());
            let lines = released.map(|(index, variant)| {
                let fields = describe_fields(&it.attrs, &variant.fields);
                format!("{} {index:02} {} {fields}", it.ident, variant.ident)
            });
            lines.collect()
        }
        Item::Type(it) if ALIASES.contains(&it.ident.to_string().as_str()) => {
            vec![format!("type {} = {}", it.ident, text(&it.ty))]
        }
        Item::Const(it) if is_format_constant(it) => {
            vec![format!("const {} = {}", it.ident, text(&it.expr))]
        }
        Item::Macro(it) if it.mac.path.is_ident("exported") => describe_exported(it),
        Item::Macro(it) if it.mac.path.is_ident("record") => describe_record(it),
        _ => Vec::new(),
    }
}

fn describe_file(path: &Path) -> Vec<String> {
    let items = syn::parse_file(&std::fs::read_to_string(path).unwrap()).unwrap().items;
    items.iter().flat_map(describe).collect()
}

#[test]
fn formats_match_the_snapshot() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut lines = BTreeSet::new();
    for name in CRATES {
        let mut files = Vec::new();
        crate::collect_source_files(&root.join("src").join(name), &mut files);
        for file in files {
            lines.extend(describe_file(&file).iter().map(|line| format!("{name}::{line}\n")));
        }
    }
    // `Report` is only printed.
    let backup = describe_file(&root.join(BACKUP_FILE));
    let stored = backup.iter().filter(|line| !line.starts_with("Report "));
    lines.extend(stored.map(|line| format!("cli::{line}\n")));
    lines.extend(crate::format_values::describe().into_iter().map(|line| line + "\n"));
    if std::env::var_os("UPDATE_FORMATS").is_some() {
        std::fs::write(root.join(SNAPSHOT), String::from_iter(lines.clone())).unwrap();
    }
    let snapshot = std::fs::read_to_string(root.join(SNAPSHOT)).unwrap();
    let snapshot: BTreeSet<String> = snapshot.split_inclusive('\n').map(str::to_owned).collect();
    let [removed, added] = [&snapshot - &lines, &lines - &snapshot].map(String::from_iter);
    assert!(
        lines == snapshot,
        "Removed:\n{removed}Added:\n{added}Follow \"Changing a format\" in docs/design/architecture.md, \
         then run `UPDATE_FORMATS=1 cargo test --test tidy`."
    );
}
