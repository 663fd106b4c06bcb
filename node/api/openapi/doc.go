// Package openapi holds the API's route table, with the role that each call requires, and generates
// the OpenAPI document from the calls' Go types. A test compares the table with the routes that the
// server registers. A call that is missing from the table is not served over the network.
package openapi
