// Package openapitest reads the description of the API with a validator that is not ours.
package openapitest
