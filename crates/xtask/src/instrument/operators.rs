//! The mutation operators. They are those that `cargo-mutants` documents, without the deletion of a struct's fields.

use syn::{GenericArgument, PathArguments, PathSegment, ReturnType, Type};

/// Each binary operator, and those that replace it.
const ALTERNATIVES: &[(&str, &str)] = &[
    ("==", "!="),
    ("!=", "=="),
    ("&&", "||"),
    ("||", "&&"),
    ("<", "== > <="),
    (">", "== < >="),
    ("<=", ">"),
    (">=", "<"),
    ("+", "- *"),
    ("-", "+ /"),
    ("*", "+ /"),
    ("/", "% *"),
    ("%", "/ +"),
    ("<<", ">>"),
    (">>", "<<"),
    ("&", "| ^"),
    ("|", "& ^"),
    ("^", "| &"),
    ("+=", "-= *="),
    ("-=", "+= /="),
    ("*=", "+= /="),
    ("/=", "%= *="),
    ("%=", "/= +="),
    ("<<=", ">>="),
    (">>=", "<<="),
    ("&=", "|="),
    ("|=", "&="),
    ("^=", "|= &="),
];

/// The operators that replace a binary operator.
pub(super) fn alternatives(operator: &str) -> impl Iterator<Item = &'static str> {
    ALTERNATIVES.iter().filter(move |row| row.0 == operator).flat_map(|row| row.1.split(' '))
}

/// The values that replace the body of a function. Only the compiler can tell whether they fit its type.
pub(super) fn results(output: &ReturnType) -> Vec<String> {
    match output {
        ReturnType::Default => vec!["()".to_string()],
        ReturnType::Type(_, result) => values(result),
    }
}

fn values(of: &Type) -> Vec<String> {
    let default = || vec!["Default::default()".to_string()];
    let name = match of {
        Type::Path(named) => named.path.segments.last().expect("a path has a segment"),
        Type::ImplTrait(_) | Type::Never(_) => return Vec::new(),
        _ => return default(),
    };
    let listed = |list: &str| list.split(' ').map(str::to_string).collect();
    let wrapped = |before: &'static str, after: &'static str| {
        let inner = first_argument(name).map_or_else(default, values);
        inner.into_iter().map(move |value| format!("{before}{value}{after}"))
    };
    match name.ident.to_string().as_str() {
        "bool" => listed("true false"),
        "u8" | "u16" | "u32" | "u64" | "u128" | "usize" => listed("0 1"),
        "i8" | "i16" | "i32" | "i64" | "i128" | "isize" => listed("0 1 -1"),
        "f32" | "f64" => listed("0.0 1.0 -1.0"),
        "String" => listed("String::new() \"mutant\".into()"),
        "Option" => wrapped("Some(", ")").chain(["None".to_string()]).collect(),
        "Vec" => wrapped("vec![", "]").chain(["Vec::new()".to_string()]).collect(),
        "Result" | "Fallible" => wrapped("Ok(", ")").collect(),
        _ => default(),
    }
}

fn first_argument(name: &PathSegment) -> Option<&Type> {
    let PathArguments::AngleBracketed(generics) = &name.arguments else { return None };
    generics.args.iter().find_map(|argument| match argument {
        GenericArgument::Type(argument) => Some(argument),
        _ => None,
    })
}
