package api

import (
	"fmt"
	"path"
	"strings"
	"testing"

	"github.com/getkin/kin-openapi/openapi3"

	"vmctl/ha/golden"
)

func TestReleasedRoutes(t *testing.T) {
	document := loadOpenAPI(t)
	var lines []string
	for _, route := range Routes() {
		lines = append(lines, fmt.Sprintf("%s role %s", route.Pattern, route.Role))
		for parameter := range strings.FieldsSeq(route.query) {
			lines = append(lines, route.Pattern+" query "+parameter)
		}

		method, pattern, _ := strings.Cut(route.Pattern, " ")
		operation := document.Paths.Value(pattern).GetOperation(method)
		if route.in != nil {
			lines = append(lines, describeContent(route.Pattern+" in", operation.RequestBody.Value.Content)...)
		}
		if route.out != nil {
			lines = append(lines, describeContent(route.Pattern+" out", operation.Responses.Status(200).Value.Content)...)
		}
	}
	golden.KeepsReleased(t, "released-routes.txt", lines)
}

func TestReleasedJSONFields(t *testing.T) {
	var lines []string
	for name, schema := range loadOpenAPI(t).Components.Schemas {
		lines = append(lines, describeSchema(name, schema)...)
	}
	golden.KeepsReleased(t, "released-fields.txt", lines)
}

func describeContent(name string, content openapi3.Content) (lines []string) {
	for mediaType, media := range content {
		lines = append(lines, describeSchema(name+" "+mediaType, media.Schema)...)
	}
	return lines
}

// describeSchema returns the path and type of each value in a schema. It does not follow references.
func describeSchema(name string, ref *openapi3.SchemaRef) (lines []string) {
	if ref == nil {
		return nil
	}
	if ref.Ref != "" {
		return []string{name + " " + path.Base(ref.Ref)}
	}

	schema := ref.Value
	lines = append(lines, describeSchema(name+"[]", schema.Items)...)
	lines = append(lines, describeSchema(name+".*", schema.AdditionalProperties.Schema)...)
	for field, inner := range schema.Properties {
		lines = append(lines, describeSchema(name+"."+field, inner)...)
	}
	for _, parts := range []openapi3.SchemaRefs{schema.AllOf, schema.AnyOf, schema.OneOf} {
		for _, part := range parts {
			lines = append(lines, describeSchema(name, part)...)
		}
	}

	if len(lines) == 0 {
		return []string{strings.TrimSpace(name + " " + strings.Join(schema.Type.Slice(), ","))}
	}
	return lines
}
