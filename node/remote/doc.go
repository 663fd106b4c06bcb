// Package remote stores the sites that an administrator manages over HTTPS, and connects to them.
//
// A token is sent only to a host whose public key matches its pin. A client chooses one host of a site when it
// first connects, passes over those that have left the cluster, and never repeats a request on another.
package remote
