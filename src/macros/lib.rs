//! The [`macro@boxed`] attribute, which other crates import from `tertulia-base`.
//!
//! This crate must not depend on the rest of the workspace. `async-recursion` performs a similar
//! rewrite, but supports neither `self: &Arc<Self>` nor `'_`.
#![forbid(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]

use proc_macro::TokenStream;
use quote::{ToTokens as _, format_ident};
use syn::visit_mut::{self, VisitMut};
use syn::{FnArg, ImplItemFn, Lifetime, Pat, ReturnType, Stmt, parse_macro_input, parse_quote};

/// Makes an `async fn` return a boxed `Send` future, at the cost of one allocation per call.
///
/// The body of a plain `async fn` is compiled again in every crate that awaits it, along with
/// everything that it awaits. A boxed one is compiled once, in its own crate, unless it is generic.
///
/// As with any `async fn`, nothing runs before the first poll, and the future owns all arguments.
/// Elided lifetimes become the lifetime of the future. Without any, the future is `'static`.
#[proc_macro_attribute]
pub fn boxed(arguments: TokenStream, item: TokenStream) -> TokenStream {
    parse_macro_input!(arguments as syn::parse::Nothing);
    let mut function = parse_macro_input!(item as ImplItemFn);
    let signature = &mut function.sig;
    if signature.asyncness.take().is_none() {
        let error = syn::Error::new_spanned(signature, "`#[boxed]` requires an `async fn`");
        return error.into_compile_error().into();
    }

    let mut lifetimes = NameElidedLifetimes::default();
    lifetimes.visit_signature_mut(signature);
    let lifetime = lifetimes.name.unwrap_or_else(|| parse_quote!('static));
    if lifetime.ident != "static" {
        for named in signature.generics.lifetimes_mut() {
            named.bounds.push(lifetime.clone());
        }
        signature.generics.params.insert(0, parse_quote!(#lifetime));
    }

    let output = match &signature.output {
        ReturnType::Default => parse_quote!(()),
        ReturnType::Type(_, output) => output.clone(),
    };
    signature.output = parse_quote! {
        -> ::std::pin::Pin<Box<dyn Future<Output = #output> + Send + #lifetime>>
    };
    let captures =
        signature.inputs.iter_mut().enumerate().flat_map(|(index, it)| capture(index, it));
    let body = &function.block.stmts;
    function.block.stmts = parse_quote! {
        Box::pin(async move {
            // Declares the type of the block, so that its results are coerced as in a function.
            if let Some(output) = None::<#output> {
                return output;
            }
            #(#captures)*
            #(#body)*
        })
    };
    function.into_token_stream().into()
}

/// Returns the statements that move a whole argument into the future. An `async move` block
/// captures only what it uses, so it would release a guard too early.
fn capture(index: usize, argument: &mut FnArg) -> Vec<Stmt> {
    let FnArg::Typed(argument) = argument else { return parse_quote!(let _receiver = &self;) };
    let name = match &*argument.pat {
        Pat::Ident(pattern) => pattern.ident.clone(),
        _ => format_ident!("argument_{index}"),
    };
    let pattern = std::mem::replace(&mut argument.pat, parse_quote!(#name));
    let owner = format_ident!("owned_argument_{index}");
    parse_quote! {
        let #owner = #name;
        let #pattern = #owner;
    }
}

/// Gives all elided lifetimes in a signature the same name.
#[derive(Default)]
struct NameElidedLifetimes {
    /// `None` until the first elided lifetime is found.
    name: Option<Lifetime>,
}

impl VisitMut for NameElidedLifetimes {
    fn visit_lifetime_mut(&mut self, lifetime: &mut Lifetime) {
        if lifetime.ident == "_" {
            *lifetime = self.name.insert(parse_quote!('future)).clone();
        }
    }

    fn visit_receiver_mut(&mut self, receiver: &mut syn::Receiver) {
        if let Some((_, lifetime)) = &mut receiver.reference {
            lifetime.get_or_insert(parse_quote!('_));
        }
        visit_mut::visit_receiver_mut(self, receiver);
    }

    fn visit_type_reference_mut(&mut self, reference: &mut syn::TypeReference) {
        reference.lifetime.get_or_insert(parse_quote!('_));
        visit_mut::visit_type_reference_mut(self, reference);
    }

    /// The lifetimes in `Fn(&T)` belong to each call of the closure.
    fn visit_parenthesized_generic_arguments_mut(
        &mut self,
        _: &mut syn::ParenthesizedGenericArguments,
    ) {
    }
}
