// Package samples stores benchmark results as JSON Lines, so that a later run can add to them. It
// also computes quantiles and writes the benchmarks' reports.
package samples
