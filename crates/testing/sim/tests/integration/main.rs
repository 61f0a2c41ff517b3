//! The simulation: its seeds, its mutants and its command line.

mod mutants;
mod program;
mod seeds;
