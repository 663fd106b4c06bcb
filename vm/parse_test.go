package vm

import (
	"reflect"
	"testing"
)

// TestSpecTermsNameTypesOfSpec checks that the keys of specTerms follow a rename of a type or
// package, which the compiler cannot do for strings.
func TestSpecTermsNameTypesOfSpec(t *testing.T) {
	structs, types := map[string]bool{}, map[string]bool{}
	var visit func(reflect.Type)
	visit = func(typ reflect.Type) {
		if types[typ.String()] {
			return
		}
		types[typ.String()] = true
		switch typ.Kind() {
		case reflect.Pointer, reflect.Slice, reflect.Array, reflect.Map:
			visit(typ.Elem())
		case reflect.Struct:
			structs[typ.Name()] = true
			for i := range typ.NumField() {
				visit(typ.Field(i).Type)
			}
		}
	}
	visit(reflect.TypeFor[Spec]())
	for name := range specTerms.StructNames {
		if !structs[name] {
			t.Errorf("StructNames has the key %q, but no struct of that name is reachable from Spec", name)
		}
	}
	for name := range specTerms.ExpectedValueByType {
		if !types[name] {
			t.Errorf("Expected has the key %q, but no type of that name is reachable from Spec", name)
		}
	}
}
