/** A program can load both the ES module and the CommonJS build, and then has two copies of each class. */

/** Makes `instanceof type` also recognize the instances of the other copy. */
export function brandClass(type: abstract new (...args: never) => object, name: string): void {
  const brand = Symbol.for(`tallykeep-client.${name}`);
  Object.defineProperty(type.prototype, brand, { value: true });
  Object.defineProperty(type, Symbol.hasInstance, {
    value(this: typeof type, value: unknown): boolean {
      // An application's subclass inherits this method, and must not match every instance of `type`.
      return this === type
        ? brand in Object(value)
        : Object.prototype.isPrototypeOf.call(this.prototype, value as object);
    },
  });
}
