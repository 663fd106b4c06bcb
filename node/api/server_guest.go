package api

import "vmctl/vm/specs"

func (b *Backend) listVMs(r request) ([]VM, error) {
	return b.Machines.List(r.Context())
}

func (b *Backend) createVM(r request) (VM, error) {
	body, err := readBody(r.Request)
	if err != nil {
		return VM{}, err
	}
	spec, err := specs.ParseSpec(body)
	if err != nil {
		return VM{}, err
	}
	return b.Machines.Create(r.Context(), spec, r.flag("force"))
}

func (b *Backend) showVM(r request) (VM, error) {
	return b.Machines.Show(r.Context(), r.guest())
}

func (b *Backend) updateVM(r request) (VM, error) {
	body, err := readBody(r.Request)
	if err != nil {
		return VM{}, err
	}
	return b.Machines.Change(r.Context(), r.guest(), body, r.flag("force"))
}

// lifecycle returns the handler of a lifecycle operation.
func lifecycle(verb LifecycleOperation) func(*Backend, request) (VM, error) {
	return func(b *Backend, r request) (VM, error) {
		timeout, err := r.seconds("timeout")
		if err != nil {
			return VM{}, err
		}
		return b.Operator.Act(r.Context(), r.guest(), verb, LifecycleOptions{Bound: timeout, Force: r.flag("force")})
	}
}
