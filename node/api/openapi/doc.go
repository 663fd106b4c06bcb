// Package openapi lists the calls of the API with who may make them, and describes them by their Go
// types. A test holds the list against what the server serves; a call that it lacks is not served
// over the network.
package openapi
