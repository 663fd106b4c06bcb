package apply

import (
	"reflect"
	"slices"
	"strings"

	"vmctl/vm/redact"
	"vmctl/vm/specs"
)

// The keys that give a backup target its secrets.
const (
	secretKeyFile     = "key_file"
	secretCredentials = "credentials"
)

// removeSecrets clears the keys of a spec that may hold a secret, and returns their paths. It writes through the spec's pointers.
func removeSecrets(spec *specs.Spec) []string { return clearSecrets(reflect.ValueOf(spec), "") }

func clearSecrets(value reflect.Value, prefix string) (paths []string) {
	value = reflect.Indirect(value)
	switch value.Kind() {
	case reflect.Slice:
		for _, item := range value.Seq2() {
			paths = append(paths, clearSecrets(item, prefix)...)
		}
	case reflect.Struct:
		for key, field := range keysOf(value) {
			if redact.IsSecretName(key) {
				field.SetZero()
				paths = append(paths, prefix+key)
			} else {
				paths = append(paths, clearSecrets(field, prefix+key+".")...)
			}
		}
	}
	return paths
}

// hasSecrets refuses to create an object without the secrets that a dump has left out. given holds the keys that its document sets.
func (p *planner) hasSecrets(h Header, given fields) bool {
	missing := slices.DeleteFunc(slices.Clone(h.NeedsSecrets), func(path string) bool {
		var value any = given
		for key := range strings.SplitSeq(path, ".") {
			object, _ := value.(fields)
			value = object[key]
		}
		return value != nil && value != ""
	})
	if len(missing) > 0 {
		p.refuse(h, "it is new here, and needs its secrets: add %s, or remove that from needs_secrets", strings.Join(missing, " and "))
	}
	return len(missing) == 0
}
