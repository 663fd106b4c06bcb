package openapitest

import (
	"testing"

	"github.com/getkin/kin-openapi/openapi3"
)

// Load parses an OpenAPI document and fails the test if the document is invalid. Real clients must
// ignore undocumented fields, but the returned schemas reject them, so that tests detect such
// fields.
func Load(t *testing.T, document []byte) *openapi3.T {
	t.Helper()
	d, err := openapi3.NewLoader().LoadFromData(document)
	if err == nil {
		err = d.Validate(t.Context())
	}
	if err != nil {
		t.Fatal(err)
	}
	for _, s := range d.Components.Schemas {
		s.Value.WithoutAdditionalProperties()
	}
	return d
}
