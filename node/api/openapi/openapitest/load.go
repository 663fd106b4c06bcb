package openapitest

import (
	"testing"

	"github.com/getkin/kin-openapi/openapi3"
)

// Load reads a document, which must be valid. Clients are to ignore fields that it lacks; here they are mistakes.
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
