// Package status describes this host, its guests and the cluster, explains why a guest runs where it does, and predicts
// the effect of a failure. It changes nothing.
package status
