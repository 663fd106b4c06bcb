package cli

import (
	"encoding/json"

	"vmctl/node/api"
	"vmctl/vm"
)

// SpecOf is the spec of a guest that the agent has shown.
func SpecOf(v api.VM) (spec vm.Spec, err error) {
	data, err := json.Marshal(v.Spec)
	if err == nil {
		err = json.Unmarshal(data, &spec)
	}
	return spec, err
}
