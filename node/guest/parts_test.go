package guest

import (
	"reflect"
	"testing"
)

// TestPartsAreCompleteAndIndependent checks that a new guest has all of its parts, and that none of them holds the Guest.
func TestPartsAreCompleteAndIndependent(t *testing.T) {
	t.Parallel()
	g := reflect.ValueOf(newTestGuest(t, "a").Guest)
	seen := map[reflect.Type]bool{}

	var check func(whole reflect.Value)
	check = func(whole reflect.Value) {
		for field, value := range whole.Elem().Fields() {
			name := whole.Type().Elem().Name() + "." + field.Name
			if value.Kind() == reflect.Interface && !value.IsNil() {
				value = value.Elem()
			}

			isPart := value.Kind() == reflect.Pointer && value.Type().Elem().PkgPath() == g.Type().Elem().PkgPath()
			switch {
			case value.Kind() == reflect.Interface, isPart && value.IsNil():
				t.Errorf("%s is not set", name)
			case value.Type() == g.Type():
				t.Errorf("%s is the whole guest", name)
			case isPart && value.Type() != reflect.TypeFor[*Manager]() && !seen[value.Type()]:
				seen[value.Type()] = true
				check(value)
			}
		}
	}
	check(g)
}
