// Package grown holds the end-to-end tests of clusters with more than two nodes.
package grown
