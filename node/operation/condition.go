package operation

import (
	"context"
	"sync"
)

type conditionKey struct{}

// WithCondition returns a context whose first operation begins only if check succeeds. Later operations of the same
// request are not checked again, because the first one changes what check looks at.
func WithCondition(ctx context.Context, check func() error) context.Context {
	return context.WithValue(ctx, conditionKey{}, sync.OnceValue(check))
}

// CheckCondition returns the result of the condition of ctx, if it has one.
func CheckCondition(ctx context.Context) error {
	check, ok := ctx.Value(conditionKey{}).(func() error)
	if !ok {
		return nil
	}
	return check()
}
