package node

import (
	"reflect"
	"testing"
)

// TestConfigTypeNamesExist checks that every key of configTypeNames names a type that a config file
// can be decoded into. The keys are strings, so renaming or moving a type would otherwise degrade
// the parse errors unnoticed.
func TestConfigTypeNamesExist(t *testing.T) {
	structs, types := map[string]bool{}, map[string]bool{}
	var visit func(reflect.Type)
	visit = func(typ reflect.Type) {
		if types[typ.String()] {
			return
		}
		types[typ.String()] = true
		switch typ.Kind() {
		case reflect.Pointer, reflect.Slice, reflect.Map:
			visit(typ.Elem())
		case reflect.Struct:
			structs[typ.Name()] = true
			for i := range typ.NumField() {
				if field := typ.Field(i); field.IsExported() && field.Tag.Get("yaml") != "-" {
					visit(field.Type)
				}
			}
		}
	}
	visit(reflect.TypeFor[Config]())

	for name := range configTypeNames.StructNames {
		if !structs[name] {
			t.Errorf("StructNames has the key %q, but no struct of that name is reachable from Config", name)
		}
	}
	for name := range configTypeNames.ExpectedValueByType {
		if !types[name] {
			t.Errorf("Expected has the key %q, but no type of that name is reachable from Config", name)
		}
	}
}
