package replication

import (
	"reflect"
	"slices"
	"testing"
)

// TestPartsAreWired checks NewPrimary, because the compiler accepts a part that lacks a dependency.
func TestPartsAreWired(t *testing.T) {
	primary := reflect.ValueOf(newTestPrimary(t).Primary)
	var check func(part reflect.Value)
	check = func(part reflect.Value) {
		for field, value := range part.Fields() {
			isPart := value.Kind() == reflect.Pointer && field.Type.Elem().PkgPath() == primary.Type().Elem().PkgPath()
			isShared := slices.Contains([]string{"guest", "host", "pauseMu"}, field.Name)
			if !isPart && !isShared && value.Kind() != reflect.Interface {
				continue
			}
			if value.Kind() == reflect.Interface && !value.IsNil() {
				value = value.Elem()
			}

			switch {
			case value.IsZero():
				t.Errorf("%s.%s is not set", part.Type().Name(), field.Name)
			case value.Type() == primary.Type():
				t.Errorf("%s.%s reaches back into the Primary", part.Type().Name(), field.Name)
			case !isShared:
				check(reflect.Indirect(value))
			}
		}
	}
	check(primary.Elem())
}
