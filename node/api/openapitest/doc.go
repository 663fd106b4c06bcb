// Package openapitest loads the API's OpenAPI document with a third-party validator, for tests.
package openapitest
