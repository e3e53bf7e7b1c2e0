//! Tests the endpoints, size limits and errors of the HTTP API against real processes.
//!
//! The expected responses are those that the manual documents. They are written as literals rather
//! than with the server's types, so an accidental change of the API fails the tests.

mod checks;
mod errors;
mod exports;
mod logs;
mod objects;
mod operators;
mod queries;
mod untrusted_text;
mod web_pages;
