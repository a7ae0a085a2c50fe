//! Generates mutants mechanically, so that no author chooses them. The changes are those that
//! `cargo-mutants` makes (another operator, a constant match guard, a constant function result),
//! and the removal of a statement. Unlike `cargo-mutants`, all mutants share one build.

use crate::list::Mutant;
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use syn::spanned::Spanned;
use syn::visit::{self, Visit};
use syn::{Attribute, Block, Expr, ReturnType, Signature, Stmt};

/// The directories whose code is mutated, each with the name of its area.
const AREAS: &[(&str, &str)] = &[
    ("raft", "crates/raft/src"),
    ("wal", "crates/storage/src/wal"),
    ("btree", "crates/storage/src/btree"),
    ("engine", "crates/engine/src"),
    ("mvcc", "crates/kv/src/mvcc"),
];
/// Files and directories that hold only test code, or only wrappers for earlier releases.
const SKIPPED: &[&str] = &["tests", "tests.rs", "harness.rs", "fuzz.rs", "arbitrary.rs"];

/// Returns every possible mutant of the source under `root`.
pub fn all(root: &Path) -> Result<Vec<Mutant>, String> {
    let mut mutants = Vec::new();
    for (area, directory) in AREAS {
        for file in files(root, directory).map_err(|error| format!("{directory}: {error}"))? {
            mutants.extend(of_source(area, &file, &crate::read(&root.join(&file))?)?);
        }
    }
    Ok(mutants)
}

fn files(root: &Path, directory: &str) -> std::io::Result<Vec<String>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(root.join(directory))? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let path = format!("{directory}/{name}");
        if SKIPPED.contains(&name.as_str()) {
            continue;
        } else if entry.file_type()?.is_dir() {
            found.extend(files(root, &path)?);
        } else if name.ends_with(".rs") {
            found.push(path);
        }
    }
    found.sort();
    Ok(found)
}

fn of_source(area: &str, file: &str, source: &str) -> Result<Vec<Mutant>, String> {
    let syntax = syn::parse_file(source).map_err(|error| format!("{file}: {error}"))?;
    let (function, counts, mutants) = Default::default();
    let mut generator = Generator { area, file, source, function, counts, mutants };
    generator.visit_file(&syntax);
    Ok(generator.mutants)
}

struct Generator<'a> {
    area: &'a str,
    file: &'a str,
    source: &'a str,
    /// The name of the function that is being visited. Code outside functions is not mutated.
    function: Option<String>,
    /// How often each change has occurred, to give equal changes different names.
    counts: BTreeMap<String, usize>,
    mutants: Vec<Mutant>,
}

impl<'a> Generator<'a> {
    fn text(&self, node: &impl Spanned) -> &'a str {
        &self.source[node.span().byte_range()]
    }

    /// Adds a mutant. Its name does not depend on its position, so it survives unrelated edits.
    fn add(&mut self, at: Range<usize>, replace: String, change: String) {
        let Some(function) = &self.function else { return };
        let change = change.split_whitespace().collect::<Vec<_>>().join(" ");
        let identity = format!("{} {function} {change}", self.file);
        let count = self.counts.entry(identity.clone()).or_default();
        *count += 1;
        let hash = crc32c::crc32c(format!("{identity} {count}").as_bytes());
        let line = self.source[..at.start].matches('\n').count() + 1;
        self.mutants.push(Mutant {
            name: format!("{function}-{hash:08x}"),
            area: self.area.into(),
            file: self.file.into(),
            at: Some(at),
            replace,
            why: format!("{}:{line}: {change}", self.file),
            ..Mutant::default()
        });
    }

    fn visit_function(&mut self, attributes: &[Attribute], signature: &Signature, body: &Block) {
        if signature.constness.is_some() || self.is_test_only(attributes) {
            return;
        }
        let outer = self.function.replace(signature.ident.to_string());
        let output = match &signature.output {
            ReturnType::Default => "()",
            ReturnType::Type(_, output) => self.text(output),
        };
        let start = body.brace_token.span.open().byte_range().end;
        for result in constant_results(output).iter().filter(|_| !body.stmts.is_empty()) {
            let replace = format!("if MUTANT {{ return {result}; }}");
            self.add(start..start, replace, format!("return {result} at once"));
        }
        self.visit_block(body);
        self.function = outer;
    }

    fn is_test_only(&self, attributes: &[Attribute]) -> bool {
        attributes.iter().map(|attribute| self.text(attribute)).any(|text| {
            text.starts_with("#[cfg(") && (text.contains("test") || text.contains("inside"))
        })
    }
}

impl<'ast> Visit<'ast> for Generator<'_> {
    fn visit_item_mod(&mut self, item: &'ast syn::ItemMod) {
        if !self.is_test_only(&item.attrs) {
            visit::visit_item_mod(self, item);
        }
    }
    fn visit_item_impl(&mut self, item: &'ast syn::ItemImpl) {
        if !self.is_test_only(&item.attrs) {
            visit::visit_item_impl(self, item);
        }
    }
    fn visit_item_fn(&mut self, item: &'ast syn::ItemFn) {
        self.visit_function(&item.attrs, &item.sig, &item.block);
    }
    fn visit_impl_item_fn(&mut self, item: &'ast syn::ImplItemFn) {
        self.visit_function(&item.attrs, &item.sig, &item.block);
    }
    // Constants and types cannot depend on a run-time switch.
    fn visit_item_const(&mut self, _: &'ast syn::ItemConst) {}
    fn visit_type(&mut self, _: &'ast syn::Type) {}

    fn visit_expr_binary(&mut self, binary: &'ast syn::ExprBinary) {
        let (whole, operator) = (self.text(binary), self.text(&binary.op));
        let (left, right) = (self.text(&binary.left), self.text(&binary.right));
        if !has_binding(&binary.left) && !has_binding(&binary.right) {
            for other in other_operators(operator) {
                let replace =
                    format!("(if MUTANT {{ ({left}) {other} ({right}) }} else {{ {whole} }})");
                let change = format!("`{whole}` becomes `{left} {other} {right}`");
                self.add(binary.span().byte_range(), replace, change);
            }
        }
        visit::visit_expr_binary(self, binary);
    }

    fn visit_expr_unary(&mut self, unary: &'ast syn::ExprUnary) {
        if let syn::UnOp::Not(_) = unary.op {
            let (whole, operand) = (self.text(unary), self.text(&unary.expr));
            let replace = format!("(if MUTANT {{ {operand} }} else {{ {whole} }})");
            self.add(unary.span().byte_range(), replace, format!("`{whole}` loses its `!`"));
        }
        visit::visit_expr_unary(self, unary);
    }

    fn visit_arm(&mut self, arm: &'ast syn::Arm) {
        if let Some((_, guard)) = arm.guard.as_ref().filter(|(_, guard)| !has_binding(guard)) {
            let text = self.text(guard);
            for value in [true, false] {
                let replace = format!("(if MUTANT {{ {value} }} else {{ {text} }})");
                self.add(guard.span().byte_range(), replace, format!("`{text}` becomes {value}"));
            }
        }
        visit::visit_arm(self, arm);
    }

    fn visit_stmt(&mut self, statement: &'ast Stmt) {
        if let Stmt::Expr(Expr::MethodCall(_) | Expr::Assign(_) | Expr::Try(_), Some(_)) = statement
        {
            let text = self.text(statement);
            let replace = format!("if !MUTANT {{ {text} }}");
            self.add(statement.span().byte_range(), replace, format!("`{text}` is removed"));
        }
        visit::visit_stmt(self, statement);
    }
}

/// Returns whether `condition` is a `let`, or a chain that contains one.
fn has_binding(condition: &Expr) -> bool {
    match condition {
        Expr::Let(_) => true,
        Expr::Binary(binary) => has_binding(&binary.left) || has_binding(&binary.right),
        _ => false,
    }
}

fn other_operators(operator: &str) -> &'static [&'static str] {
    match operator {
        "==" => &["!="],
        "!=" => &["=="],
        "<" => &["==", ">", "<="],
        ">" => &["==", "<", ">="],
        "<=" => &[">"],
        ">=" => &["<"],
        "&&" => &["||"],
        "||" => &["&&"],
        "+" => &["-", "*"],
        "-" => &["+", "/"],
        "*" => &["+", "/"],
        "/" => &["%", "*"],
        "%" => &["/", "+"],
        "<<" => &[">>"],
        ">>" => &["<<"],
        "&" => &["|"],
        "|" => &["&"],
        "+=" => &["-=", "*="],
        "-=" => &["+=", "/="],
        "|=" => &["&="],
        "&=" => &["|="],
        _ => &[],
    }
}

fn constant_results(output: &str) -> &'static [&'static str] {
    match output {
        "()" => &["()"],
        "bool" => &["true", "false"],
        "u8" | "u16" | "u32" | "u64" | "usize" | "i64" => &["0", "1"],
        _ if output.starts_with("Option<") => &["None"],
        _ if output.starts_with("Vec<") => &["Vec::new()"],
        _ if output.contains("Result<()") => &["Ok(())"],
        _ if output.contains("Result<bool") => &["Ok(true)", "Ok(false)"],
        _ => &[],
    }
}

/// Checks the generator on a small example.
pub fn self_test() -> Result<(), String> {
    let source = "const N: u8 = 1 + 1; #[cfg(test)] fn t() { a(); }
        fn f(&self) -> bool { self.g(); if let Some(x) = y && x <= 1 { return !z; } true }";
    let mutants = of_source("area", "f.rs", source)?;
    let changes: Vec<&str> = mutants.iter().map(|mutant| mutant.why.as_str()).collect();
    let expected = [
        "f.rs:2: return true at once",
        "f.rs:2: return false at once",
        "f.rs:2: `self.g();` is removed",
        "f.rs:2: `x <= 1` becomes `x > 1`",
        "f.rs:2: `!z` loses its `!`",
    ];
    if changes == expected { Ok(()) } else { Err(format!("the generator produced {changes:#?}")) }
}
