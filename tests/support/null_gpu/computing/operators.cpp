// Gives ATen's CUDA operators results. Each first runs as it would on a GPU, which checks its
// arguments and allocates its results. The CPU's kernel then computes their values.
#include <ATen/core/LegacyTypeDispatch.h>
#include <ATen/core/Tensor.h>
#include <ATen/core/dispatch/Dispatcher.h>
#include <ATen/ops/from_blob.h>
#include <c10/cuda/CUDAStream.h>

#include <set>

#include "computing.h"

namespace {
using at::Tensor;
using c10::DispatchKey, c10::DispatchKeySet, c10::IValue, c10::OperatorHandle, c10::Stack;

// These launch no kernel.
const std::set<std::string> LEFT_ALONE = {
    "aten::_efficientzerotensor", "aten::_fused_sdp_choice", "aten::_local_scalar_dense",
    "aten::empty",   "aten::empty_strided", "aten::is_set_to", "aten::record_stream",
    "aten::resize_", "aten::set_"};

// A host tensor that shares the bytes of a device tensor.
Tensor on_host(const Tensor &tensor) {
  if (!tensor.defined() || !tensor.is_cuda()) return tensor;
  TORCH_CHECK(!tensor.numel() || tensor.storage().data(), "CUDA error: illegal memory access");
  Tensor shared = at::from_blob(null_gpu_bytes(Address(tensor.const_data_ptr())), tensor.sizes(),
                                tensor.strides(), tensor.options().device(at::kCPU));
  shared._set_conj(tensor.is_conj());
  shared._set_neg(tensor.is_neg());
  return shared;
}

IValue on_host(const IValue &value) {
  if (value.isTensor()) return on_host(value.toTensor());
  if (value.isDevice()) return at::Device(at::kCPU);
  if (value.isGenerator()) return {};
  if (!value.isList()) return value;
  auto list = value.toList().copy();
  for (size_t i = 0; i < list.size(); i++) list.set(i, on_host(list.get(i)));
  return list;
}

void fill(IValue &result, const IValue &computed) {
  if (result.isTensor()) {
    if (result.toTensor().defined()) on_host(result.toTensor()).copy_(computed.toTensor());
  } else if (result.isTensorList()) {
    for (size_t i = 0; IValue each : result.toListRef()) fill(each, computed.toListRef()[i++]);
  } else {
    result = computed;
  }
}

// What only CUDA has a kernel for

Tensor wide(const IValue &value) { return value.toTensor().to(at::kFloat); }

Stack rms_norm(const Stack &arguments) {  // input, shape, weight, eps
  TORCH_CHECK(arguments[1].toListRef().size() == 1, "the null GPU normalizes only one dimension");
  Tensor x = wide(arguments[0]);
  Tensor scale = x.square().mean(-1, true).add(arguments[3].toDouble()).rsqrt();
  return {x.mul(scale).mul(wide(arguments[2])), scale};
}

Stack rms_norm_backward(const Stack &arguments) {  // gradient, input, shape, scale, weight
  Tensor gradient = wide(arguments[0]), scale = wide(arguments[3]), weight = wide(arguments[4]);
  Tensor normed = wide(arguments[1]).mul(scale), weighted = gradient.mul(weight);
  return {weighted.sub(normed.mul(weighted.mul(normed).mean(-1, true))).mul(scale),
          gradient.mul(normed).sum_to_size(weight.sizes())};
}

Stack compute(const OperatorHandle &op, Stack arguments) {
  for (auto &argument : arguments) argument = on_host(argument);
  auto &[name, overload] = op.operator_name();
  if (name == "aten::_fused_rms_norm") return rms_norm(arguments);
  if (name == "aten::_fused_rms_norm_backward") return rms_norm_backward(arguments);
  if (name == "aten::mm" && overload == "dtype") return {wide(arguments[0]).mm(wide(arguments[1]))};
  op.redispatchBoxed(DispatchKeySet(DispatchKey::CPU), &arguments);
  return arguments;
}

struct Dry {
  bool before;
  Dry(bool dry) : before(std::exchange(null_gpu_dry(), dry)) {}
  ~Dry() { null_gpu_dry() = before; }
};

struct Computing : c10::OperatorKernel {
  c10::KernelFunction on_gpu;
  bool shape_needs_values;  // as that of `nonzero`, so the CUDA side cannot run

  Computing(const OperatorHandle &op)
      : on_gpu(op.lookup(DispatchKeySet(DispatchKey::CUDA))),
        shape_needs_values(op.hasTag(at::Tag::dynamic_output_shape) &&
                           op.schema().name() != "aten::index" && !op.schema().is_mutable()) {}

  void operator()(const OperatorHandle &op, DispatchKeySet keys, Stack *stack) {
    if (null_gpu_dry() && !shape_needs_values) return on_gpu.callBoxed(op, keys, stack);
    at::AutoDispatchBelowADInplaceOrView no_autograd;
    Stack arguments(stack->end() - op.schema().arguments().size(), stack->end());
    Dry dry(!shape_needs_values);
    if (!shape_needs_values) on_gpu.callBoxed(op, keys, stack);
    null_gpu_wait(Handle(c10::cuda::getCurrentCUDAStream().stream()));
    Stack computed = compute(op, arguments);
    if (shape_needs_values) {
      stack->resize(stack->size() - arguments.size());
      for (auto &each : computed) stack->push_back(each.toTensor().cuda());
      return;
    }
    auto results = stack->end() - computed.size();
    for (size_t i = 0; i < computed.size(); i++)
      if (!op.schema().returns()[i].alias_info()) fill(results[i], computed[i]);
  }
};

bool launches_kernels(const OperatorHandle &op) {
  auto &schema = op.schema();
  bool is_view = schema.hasAnyAliasInfo() && !schema.is_mutable();
  // FSDP has a kernel of its own for a layer whose gradients differ in dtype.
  bool computes =
      schema.name().starts_with("aten::") || schema.name() == "fsdp::chunk_cat_mixed_dtype";
  if (!computes || LEFT_ALONE.count(schema.name()) || is_view) return false;
  return op.hasKernelForDispatchKey(DispatchKey::CUDA) ||
         op.operator_name() == c10::OperatorName("aten::copy_", "");
}

struct Replacement : c10::WarningHandler {
  void process(const c10::Warning &) override {}  // that a kernel is overridden

  Replacement() {
    c10::WarningUtils::WarningHandlerGuard quiet(this);
    auto &dispatcher = c10::Dispatcher::singleton();
    for (auto &name : dispatcher.getAllOpNames()) {
      auto op = dispatcher.findSchema(name);
      if (!op || !launches_kernels(*op)) continue;
      auto kernel = c10::KernelFunction::makeFromBoxedFunctor(std::make_unique<Computing>(*op));
      new auto(dispatcher.registerImpl(name, DispatchKey::CUDA, kernel, {}, nullptr, "null GPU"));
    }
  }
} replacement;
}  // namespace
