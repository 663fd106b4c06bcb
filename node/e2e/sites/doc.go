// Package sites tests disaster recovery between a pair and a single host, through a line that the tests slow down and cut.
package sites
