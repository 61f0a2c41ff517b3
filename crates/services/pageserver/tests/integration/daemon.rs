//! The pageserver among others: whom it gets WAL from, who reads pages, and what is given up.

mod activation;
mod budgets;
mod claims;
mod closing;
mod deletion;
mod encryption;
mod feed;
mod moves;
mod node;
mod outage;
mod page_stream;
mod resume;
mod split;
