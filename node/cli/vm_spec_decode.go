package cli

import (
	"encoding/json"

	"vmctl/node/api"
	"vmctl/vm"
)

// decodeSpec converts the untyped spec in an API response to a vm.Spec.
func decodeSpec(v api.VM) (spec vm.Spec, err error) {
	data, err := json.Marshal(v.Spec)
	if err == nil {
		err = json.Unmarshal(data, &spec)
	}
	return spec, err
}
